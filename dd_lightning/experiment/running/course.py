"""Takes one run from its start to its end, and decides what the end of a process means for it.

This is the course of every run that has a syncer, whatever `Place` has its processes. A lost
learner is started again or given up, and the others go on. The run fails when a syncer or the proxy
is lost for good, or every learner. Every wait is bounded.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from dd_lightning.errors import NO_QUORUM, UNSAVED, ExitCode
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.experiment.running.jobs import RunJobs
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    PROXY,
    SYNCER,
    learner_role,
    syncer_index,
)
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.waiting import POLL_S
from dd_lightning.records.data_account import read_account
from dd_lightning.records.tape import TAPE, read_recent
from dd_lightning.supervision.ending import patience_with
from dd_lightning.supervision.patience import WRITTEN_BYTES, Patience
from dd_lightning.supervision.processes import ChildFailed, Process
from dd_lightning.supervision.restarts import DONE, GIVE_UP, LEFT, RESTART
from dd_lightning.supervision.supervisor import Ended


@dataclass(slots=True)
class Outcome:
    """How a run has ended: `status` as in summary.json, and its `problems` in words."""

    status: str = "finished"
    problems: list[str] = field(default_factory=list)
    was_told_to_end: bool = False  # also after it had finished, while its report was drawn


class Faults(Protocol):
    """Injects the faults that a run has planned. `lab.chaos.injector` documents these methods."""

    def begin(self) -> None: ...
    def poll(self) -> None: ...
    def release(self) -> None: ...
    def unmount(self) -> str: ...
    def end(self, whole: bool) -> tuple[list[dict[str, Any]], list[str]]: ...


class Place(ABC):
    """Where the processes of a run live. A `Run` calls these methods in their order.

    From `start` on, any of them may fail the run by raising ChildFailed or OSError.
    """

    jobs: RunJobs
    faults: Faults

    def __init__(self, settings: Settings, folder: Path, say: Callable[[str], None]) -> None:
        self.settings = settings
        self.folder = folder
        self.say = say
        self.interrupt = Interrupt()

    @abstractmethod
    def prepare(self) -> None:
        """Make the task's data. Nothing runs yet, so Ctrl-C may end the launcher here."""

    @abstractmethod
    def start(self) -> None:
        """Start the run's jobs."""

    @abstractmethod
    def sleep(self, seconds: float) -> None:
        """Let the jobs go on for so long, and look after those that run elsewhere."""

    def expects_learners(self) -> bool:
        """Return whether learners may still come, although none of `jobs` is one."""
        return False

    @abstractmethod
    def evaluate(self) -> None:
        """Make the last evaluation of a run that has finished."""

    @abstractmethod
    def end(self) -> list[str]:
        """End whatever still runs. Return a sentence for each thing that was lost."""


class Run:
    """Plays one run. Its folder holds a run already if, and only if, it is resumed.

    Args:
        draw: writes the summary, the figures and the report of a run's folder.
    """

    def __init__(self, place: Place, view: View, draw: Callable[[Path], object] | None) -> None:
        self._place = place
        self._settings = place.settings
        self._jobs = place.jobs
        self._view = view
        self._draw = draw
        self._outcome = Outcome()
        self._given_up: set[str] = set()  # the roles of learners
        self._is_first_start = self._settings.resume is None  # of every process
        self._is_syncer_done = False
        self._alone: Patience | None = None  # with the syncers, once no learner is left

    def execute(self) -> Outcome:
        """Run to the end, whatever it is, and leave no process behind."""
        place = self._place
        if self._settings.resume is None:
            write_configs(self._settings, place.folder)
        place.prepare()
        if (account := read_account(place.folder)) is not None:
            self._view.say("\n".join(account.lines()))
        with place.interrupt, self._view:
            self._play()
            self._finish()
        self._outcome.was_told_to_end = place.interrupt.requested
        return self._outcome

    @property
    def _goes_well(self) -> bool:
        return self._outcome.status == "finished" and not self._place.interrupt.requested

    def _play(self) -> None:
        place = self._place
        try:
            place.faults.begin()
            place.start()
            self._watch()
            if self._goes_well:
                place.evaluate()
        except (ChildFailed, OSError) as error:
            self._fail(str(error))
        finally:
            place.faults.release()
            syncers = self._jobs.syncers()
            for problem in place.end():
                self._tell(problem)
            for syncer in syncers:
                self._warn_of_unsaved(syncer)
            if problem := place.faults.unmount():
                self._fail(problem)

    def _finish(self) -> None:
        """Write what has happened, now that all processes have ended."""
        place = self._place
        is_interrupted = place.interrupt.requested
        events, unfired = place.faults.end(whole=self._goes_well)
        for problem in unfired:
            self._fail(problem)
        if is_interrupted:  # it is to end within seconds, which figures and loggers would take
            self._outcome.status = "interrupted"
            finish_run(place.folder, "interrupted", events=events)
        else:
            status = self._outcome.status
            finish_run(place.folder, status, self._draw, events, self._settings.loggers)

    def _watch(self) -> None:
        """Supervise until the first syncer has ended and, after it, the learners."""
        while self._goes_well:
            self._reap()
            if self._is_syncer_done:
                self._await_learners()
                return
            self._jobs.restart_due()
            self._jobs.follow()
            self._check_alone()
            self._place.faults.poll()
            self._view.refresh()
            self._place.sleep(POLL_S)

    def _reap(self) -> None:
        """Act on the processes that have ended. Raises ChildFailed if the run needs one."""
        for ended in self._jobs.reap():
            if ended.decision.what == RESTART:
                self._is_first_start = False
                continue
            if ended.name == EVALUATOR:  # the validation loss is missing, but training goes on
                self._tell(str(ChildFailed(ended.process)))
            elif ended.name == PROXY:
                raise self._failure(ended)
            elif syncer_index(ended.name) is not None:
                self._syncer_ended(ended)
            else:
                self._learner_ended(ended)

    def _syncer_ended(self, ended: Ended) -> None:
        self._warn_of_unsaved(ended.process)
        what = ended.decision.what
        if ended.name != SYNCER:
            # Otherwise the first syncer ends for the same reason, or has all that this one stored.
            if what == GIVE_UP and not self._is_syncer_done:
                raise self._failure(ended)
        elif what == GIVE_UP:
            raise self._failure(ended)
        elif what == DONE:
            self._is_syncer_done = True
        elif reason := self._lost_quorum():
            self._fail(reason)  # nobody has interrupted it, so a sweep goes on with its next job
        else:
            self._outcome.status = "interrupted"
            self._tell(
                "the syncer ended the run early: it was told to (SIGINT or `dd-lightning stop`) or "
                "every learner had left"
            )

    def _learner_ended(self, ended: Ended) -> None:
        role, process, decision = ended
        is_wrong = decision.code == ExitCode.WRONG_SETTING and self._settings.experiment.is_script
        if is_wrong and self._is_first_start and self._settings.launcher.is_local:
            raise self._failure(ended)  # every learner runs this script, and little is lost yet
        if decision.what == GIVE_UP:
            self._given_up.add(role)
            self._tell(str(self._failure(ended)))
        elif decision.what == LEFT:
            self._view.say(f"{role} has left; the others go on")
        elif self._settings.experiment.is_script and not self._jobs.attendance.has_joined(role):
            advice = 'A Trainer joins with strategy="decoupled_diloco"'
            said = f"{role} ended without joining the run. {advice}; end of {process.log}:"
            self._fail(f"{said}\n{process.tail()}")

    def _failure(self, ended: Ended) -> ChildFailed:
        how = ended.process.description()
        if self._settings.max_restarts:
            how += f" and is not started again ({ended.decision.why})"
        return ChildFailed(ended.process, how)

    def _warn_of_unsaved(self, syncer: Process) -> None:
        """Repeat what a syncer has logged after the end of its event log."""
        for text in re.findall(f"{UNSAVED}(.*)", syncer.tail()):
            self._view.say(f"warning: {text}")

    def _lost_quorum(self) -> str:
        """Return the syncer's warning if it has just stopped for lack of a quorum, or else ""."""
        tape = self._place.folder / TAPE
        reason = ""
        if self._settings.syncer.algorithm.on_lost_quorum == "wait" and tape.exists():
            for row in read_recent(tape):
                if row["event"] == "syncer_start":
                    reason = ""
                elif row["event"] == "warning" and row["text"].startswith(NO_QUORUM):
                    reason = row["text"]
        return reason

    def _check_alone(self) -> None:
        """Once no learner is left, see to it that the syncer ends the run. Raises ChildFailed."""
        jobs = self._jobs
        settings = self._settings
        has_learners = jobs.learners() or jobs.waiting or jobs.attendance.members
        if has_learners or self._place.expects_learners():
            self._alone = None
        elif self._given_up >= set(map(learner_role, settings.learner_ids)):
            self._fail("every learner has failed")
        elif self._alone is None:
            if settings.experiment.is_script or not settings.launcher.is_local:
                for syncer in jobs.syncers():
                    syncer.terminate()  # it would wait for a further `fit`, or for further jobs
            timeouts = settings.syncer.timeouts
            timeout_s = timeouts.rejoin + timeouts.lease + timeouts.reanchor + timeouts.flush
            self._alone = patience_with(jobs.syncers(), timeout_s, clock=jobs.clock)
        elif self._alone.is_over():
            syncer = jobs.syncers()[0]
            raise ChildFailed(syncer, f"the {syncer.name} did not end after the last learner")

    def _await_learners(self) -> None:
        """Wait for the learners that the syncer has released. Raises ChildFailed if one hangs."""
        jobs = self._jobs
        flush_s = self._settings.syncer.timeouts.flush
        patience = patience_with(jobs.learners(), flush_s, WRITTEN_BYTES, jobs.clock)
        jobs.waiting.clear()  # a process that is started again could not join any more
        while jobs.learners() and not self._place.interrupt.requested:
            self._reap()
            if jobs.learners() and patience.is_over():
                learner = jobs.learners()[0]
                raise ChildFailed(learner, f"{learner.name} did not end after the syncer")
            self._place.sleep(POLL_S)
        jobs.follow()
        for sentence in jobs.attendance.missing():
            self._fail(sentence)

    def _tell(self, problem: str) -> None:
        self._outcome.problems.append(problem)
        self._view.say(problem)

    def _fail(self, problem: str) -> None:
        self._outcome.status = "failed"
        self._tell(problem)
