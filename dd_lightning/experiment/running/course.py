"""One run from start to end: start its processes, watch them, end them, write what happened.

`Run` is the course of every run that has a syncer. Its `Host` has the processes: `LocalHost` those
of this machine, the simulator's host those of virtual time.

A lost learner is started again or given up, and the others go on. A run fails when a syncer or
the proxy is lost for good, or every learner. Every wait is bounded.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from dd_lightning.errors import NO_QUORUM, UNSAVED
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.experiment.running.restarts import DONE, GIVE_UP, LEFT, RESTART
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    LEARNER_PREFIX,
    PROXY,
    SYNCER,
    learner_role,
    syncer_index,
)
from dd_lightning.experiment.running.supervisor import Ended, SupervisedProcesses
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.patience import AT_END_BYTES, WRITTEN_BYTES, Patience
from dd_lightning.host.processes import Child, ChildFailed
from dd_lightning.records.data_account import read_account
from dd_lightning.records.tape import TAPE, read_recent

WATCH_S = 0.1


class Host(Protocol):
    """What a run needs of the place where its processes live.

    `interrupt` is set when the user wants the run to end.
    """

    interrupt: Interrupt
    processes: SupervisedProcesses
    chaos: Any

    def clock(self) -> float:
        """Seconds, monotonic."""

    def sleep(self, seconds: float) -> None:
        """Let the processes go on for so long."""

    def start(self) -> None:
        """Start all processes of the run. Raises ChildFailed, or OSError."""

    def expects_learners(self) -> bool:
        """Whether learners are still to be started, though none is running."""

    def evaluate(self) -> None:
        """The last evaluation of a run that has finished. Raises ChildFailed."""

    def end(self) -> list[str]:
        """End whatever still runs; what was lost by that, in words."""


@dataclass(slots=True)
class Outcome:
    """How a run ended: `status` as in summary.json, `problems` in words."""

    status: str = "finished"
    problems: list[str] = field(default_factory=list)
    was_told_to_end: bool = False  # also after it had finished, while its report was drawn


# -------------------------------------------------------------------------------------------------
# The course of a run.


class Run:
    """Plays one run.

    Args:
        folder: the run folder; it holds a run exactly where `launcher.resume` is given.
        prepare: makes the task's data, before anything runs.
        view: what the user sees meanwhile.
        draw: make figures and the report.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        prepare: Callable[[], None],
        view: View,
        host: Host,
        draw: Callable[[Path], object] | None,
    ) -> None:
        self._settings, self._folder, self._prepare = settings, folder, prepare
        self._view, self._host, self._draw = view, host, draw
        self._outcome = Outcome()
        self._given_up: set[str] = set()  # learners' roles
        self._is_syncer_done = False
        self._alone: Patience | None = None  # with the syncers, once no learner is left

    def execute(self) -> Outcome:
        """Run to the end, whatever it is, and leave no process behind."""
        if self._settings.resume is None:
            write_configs(self._settings, self._folder)
        self._prepare()  # nothing runs yet: Ctrl-C may end the launcher right here
        if (account := read_account(self._folder)) is not None:
            self._view.say("\n".join(account.lines()))
        with self._host.interrupt, self._view:
            self._play()
            self._finish()
        self._outcome.was_told_to_end = self._host.interrupt.requested
        return self._outcome

    def _play(self) -> None:
        host = self._host
        try:
            host.start()
            self._watch()
            if self._outcome.status == "finished" and not host.interrupt.requested:
                host.evaluate()
        except (ChildFailed, OSError) as error:  # OSError: the syncer's store did not answer
            self._fail(str(error))
        finally:
            host.chaos.release()
            syncers = host.processes.syncers()
            for text in host.end():
                self._tell(text)
            for syncer in syncers:
                self._warn_of_unsaved(syncer)
            if text := host.chaos.unmount():
                self._fail(text)

    def _finish(self) -> None:
        """All processes have ended: write what happened."""
        is_interrupted, outcome = self._host.interrupt.requested, self._outcome
        whole = outcome.status == "finished" and not is_interrupted
        events, unfired = self._host.chaos.end(whole)
        for text in unfired:
            self._fail(text)
        if is_interrupted:
            outcome.status = "interrupted"
        finish_run(
            self._folder,
            outcome.status,
            draw=None if is_interrupted else self._draw,
            events=events,
            # an interrupted run ends within seconds: opening a dashboard again takes as many
            loggers=None if is_interrupted else self._settings.loggers,
        )

    # ------------------------------------------------------------------ watching

    def _watch(self) -> None:
        """Until the first syncer has ended and, after it, the learners."""
        host, processes = self._host, self._host.processes
        while not host.interrupt.requested and self._outcome.status == "finished":
            for ended in processes.reap():
                self._judge(ended)
            if self._is_syncer_done:
                self._await_learners()
                return
            processes.restart_due()
            processes.follow()
            self._check_alone()
            host.chaos.poll()
            self._view.refresh()
            host.sleep(WATCH_S)

    def _judge(self, ended: Ended) -> None:
        """What the end of a process means for the run; ChildFailed: it cannot go on without it."""
        role, what, supervisor = ended.role, ended.what, self._host.processes.supervisor
        how, is_syncer = ended.child.description(), syncer_index(role) is not None
        if is_syncer and what != RESTART:
            self._warn_of_unsaved(ended.child)
        if self._settings.max_restarts:
            how += f" and is not started again ({ended.why})"
        if role == EVALUATOR:  # without it no validation loss, but the training itself goes on
            self._tell(str(ChildFailed(ended.child)))
        elif what == RESTART:
            return
        elif is_syncer and role != SYNCER and (what != GIVE_UP or self._is_syncer_done):
            return  # the first one ends for the same reason, or has all that it stored
        elif is_syncer and what == DONE:
            self._is_syncer_done = True
            # a learner that is started again could not join any more
            self._host.processes.supervisor.cancel(LEARNER_PREFIX)
        elif is_syncer and what == LEFT and (reason := self._lost_quorum()):
            self._fail(reason)  # nobody has interrupted it, so a sweep goes on with its next job
        elif is_syncer and what == LEFT:
            self._outcome.status = "interrupted"
            self._tell(
                "the syncer ended the run early: it was told to (SIGINT or `dd-lightning stop`) or "
                "every learner had left"
            )
        elif is_syncer or role == PROXY:
            raise ChildFailed(ended.child, how)
        elif what == GIVE_UP:
            self._given_up.add(role)
            self._tell(str(ChildFailed(ended.child, how)))
        elif what == LEFT:
            self._view.say(f"{role} has left; the others go on")
        elif self._settings.experiment.is_script and not supervisor.has_joined(role):
            advice = 'A Trainer joins with strategy="decoupled_diloco"'
            said = f"{role} ended without joining the run. {advice}; end of {ended.child.log}:"
            self._fail(f"{said}\n{ended.child.tail()}")

    def _warn_of_unsaved(self, syncer: Child) -> None:
        """Repeat what a syncer has logged after the end of its event log."""
        for text in re.findall(f"{UNSAVED}(.*)", syncer.tail()):
            self._view.say(f"warning: {text}")

    def _lost_quorum(self) -> str:
        """Return the syncer's warning if it has just stopped for lack of a quorum, or else ""."""
        tape, reason = self._folder / TAPE, ""
        if self._settings.syncer.algorithm.on_lost_quorum == "wait" and tape.exists():
            for row in read_recent(tape):
                if row["event"] == "syncer_start":
                    reason = ""
                elif row["event"] == "warning" and row["text"].startswith(NO_QUORUM):
                    reason = row["text"]
        return reason

    def _check_alone(self) -> None:
        """Without any learner the syncer ends the run itself, in time, or is told to; ChildFailed
        where it does not."""
        host, processes = self._host, self._host.processes
        timeouts = self._settings.syncer.timeouts
        if (
            any(processes.learners())
            or processes.waiting
            or processes.supervisor.members
            or host.expects_learners()
        ):
            self._alone = None
        elif self._given_up >= {learner_role(one) for one in self._settings.learner_ids}:
            self._fail("every learner has failed")
        elif self._alone is None:
            if self._settings.experiment.is_script or not self._settings.launcher.is_local:
                for syncer in processes.syncers():
                    syncer.terminate()  # it would wait for more `fit`, more jobs
            patience_s = timeouts.rejoin + timeouts.lease + timeouts.reanchor + timeouts.flush
            self._alone = self._patience(patience_s, processes.syncers)
        elif self._alone.is_over():
            syncer = processes.syncers()[0]  # running, else its restart were waited for
            raise ChildFailed(syncer, f"the {syncer.name} did not end after the last learner")

    def _patience(
        self,
        timeout_s: float,
        children: Callable[[], list[Child]],
        least_written: int = AT_END_BYTES,
    ) -> Patience:
        return Patience(
            timeout_s,
            lambda: [one.bytes_moved() for one in children()],
            clock=self._host.clock,
            least_written=least_written,
        )

    def _await_learners(self) -> None:
        """The syncer has released the learners; ChildFailed if they hang for `timeouts.flush`."""
        host, processes = self._host, self._host.processes
        flush_s = self._settings.syncer.timeouts.flush
        patience = self._patience(
            flush_s, lambda: [one for _, one in processes.learners()], WRITTEN_BYTES
        )
        processes.supervisor.cancel()
        while any(processes.learners()) and not host.interrupt.requested:
            for ended in processes.reap():
                self._judge(ended)
            if any(processes.learners()) and patience.is_over():
                name, child = next(processes.learners())
                raise ChildFailed(child, f"learner {name} did not end after the syncer")
            host.sleep(WATCH_S)
        processes.follow()
        for sentence in processes.supervisor.missing():
            self._fail(sentence)

    def _tell(self, problem: str) -> None:
        self._outcome.problems.append(problem)
        self._view.say(problem)

    def _fail(self, problem: str) -> None:
        self._outcome.status = "failed"
        self._tell(problem)
