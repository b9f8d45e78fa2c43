"""The place of a run whose syncer is on this machine, and by default its learners too."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.running.course import Outcome, Place, Run
from dd_lightning.experiment.running.jobs import RunJobs
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    PROXY,
    learner_role,
    syncer_index,
    syncer_role,
)
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.host.waiting import wait_until
from dd_lightning.lab.chaos.injector import RunChaos, SmallDisk
from dd_lightning.lab.report.page import report_run
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.launch.resuming.resume import put_aside
from dd_lightning.scheduler import is_started_again
from dd_lightning.supervision.ending import (
    AT_SECOND_CTRL_C,
    end_all,
    end_learners,
    kill_learners,
)
from dd_lightning.supervision.processes import Child, ChildFailed, leave_at_once
from dd_lightning.syncer.folder import read_started

KILL_MARGIN_S = 0.5  # beyond timeouts.shutdown


def run_locally(settings: Settings, folder: Path, view: View) -> Outcome:
    """Play one run in processes of this machine."""
    return LocalPlace(settings, folder, view.say).run(view)


class LocalPlace(Place):
    """Has the syncers, the evaluator, the proxy and any local learners as child processes."""

    def __init__(self, settings: Settings, folder: Path, say: Callable[[str], None]) -> None:
        super().__init__(settings, folder, say)
        self.starter = ProcessStarter(settings, folder, self.interrupt, say)
        self.jobs = RunJobs(settings, folder, self._start_child, say)
        self._children: dict[str, Child] = {}  # the latest of each role
        disk_mib = settings.faults.disk_mib
        disk = None if disk_mib is None else SmallDisk(folder / "syncer", disk_mib)
        self.faults: RunChaos = RunChaos(
            settings.faults,
            folder,
            self.jobs.joined,
            self._tell_proxy,
            say,
            disk,
            self._run_clock,
            start=self.jobs.start_if_away,
        )

    def run(self, view: View) -> Outcome:
        return Run(self, view, report_run).execute()

    def prepare(self) -> None:
        if self.settings.cut is not None:
            put_aside(self.folder, self.settings.cut)
        self.starter.prepare()

    def start(self) -> None:
        """Start the syncers and, once they listen, the proxy and the learners."""
        settings = self.settings
        for index in range(settings.syncers_here):
            self.jobs.start_role(syncer_role(index), again=settings.resume is not None)
        if not settings.experiment.is_script:  # nobody else knows a script's module
            self.jobs.start_role(EVALUATOR)
        addresses = []
        for syncer in self.jobs.syncers():
            addresses.append(self.starter.wait_for(syncer, "listening"))
            self.say(f"{syncer.name} listens at {addresses[-1]}")
        self.starter.address = ",".join(addresses)
        if not settings.launcher.is_local:
            return
        if settings.proxied and not self.interrupt.requested:
            self.starter.wait_for(self.jobs.start_role(PROXY), "ready")
        for learner in self.faults.first_learners:
            if not self.interrupt.requested:
                self.jobs.start_role(learner_role(learner))

    def expects_learners(self) -> bool:
        return bool(self.faults.moves)

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def evaluate(self) -> None:
        if EVALUATOR not in self.jobs.running:
            return
        evaluator = self._children[EVALUATOR]
        evaluator.close_stdin()  # that asks for the last evaluation
        timeout_s = self.settings.experiment.evaluate.timeout_s
        if not wait_until(lambda: evaluator.has_ended() or self.interrupt.requested, timeout_s):
            said = f"the evaluator did not end within {timeout_s:g} s (evaluate.timeout_s)"
            raise ChildFailed(evaluator, said)
        if evaluator.exit_code():
            raise ChildFailed(evaluator)

    def end(self) -> list[str]:
        """End the learners, and after their last uploads the others. All get the time to save."""
        self.starter.end_early_learners()
        timeouts = self.settings.syncer.timeouts
        timeout_s = timeouts.shutdown + KILL_MARGIN_S
        learners = self.jobs.learners()
        others = [process for process in self.jobs.running.values() if process not in learners]
        try:
            for learner in learners:
                learner.terminate()
            wait_until(self._have_learners_left, timeout_s)
            killed = end_all(others, timeout_s, self.jobs.syncers(), timeouts.flush)
        except KeyboardInterrupt:
            kill_learners(learners, self.say, AT_SECOND_CTRL_C)
            raise
        finally:
            end_learners(learners, self.say, timeouts.flush)
        return [
            f"the {role} did not end, and was killed after {timeout_s + timeouts.flush:g} s "
            "without progress: what was merged after its last checkpoint is lost. A larger "
            "timeouts.flush gives it longer"
            for role in killed
            if syncer_index(role) is not None
        ]

    def keep_run_open(self) -> None:
        """Let `end` stop only this start of the syncers, so that learners elsewhere train on."""
        for syncer in self.jobs.syncers():
            self._children[syncer.name].ends_by = signal.SIGTERM

    def leave_if_evicted(self, is_default: bool) -> None:
        """Save, and exit with `MOVED`, if a scheduler takes this machine and will give another.

        Args:
            is_default: whether SIGTERM means that where `DD_RETURNS` does not say.
        """
        if self.interrupt.signal == signal.SIGTERM and is_started_again(default=is_default):
            self.keep_run_open()
            for problem in LocalPlace.end(self):
                self.say(problem)
            self.say("told to go: the run goes on with the next start of this job")
            leave_at_once(ExitCode.MOVED)

    def _start_child(self, role: str, again: bool) -> Child:
        self._children[role] = self.starter.start(role, again)
        return self._children[role]

    def _have_learners_left(self) -> bool:
        """Return whether no learner of this machine still needs the syncer."""
        self.jobs.follow()
        return not any(
            self.jobs.joined(learner_role(name)) for name in self.jobs.attendance.members
        )

    def _tell_proxy(self, command: Mapping[str, Any]) -> bool:
        """Write a line to the proxy's stdin. Return False while the proxy is away."""
        return PROXY in self.jobs.running and self._children[PROXY].tell(json.dumps(command))

    def _run_clock(self) -> float | None:
        """Return the seconds since the syncer's first start, or None before it."""
        began = read_started(self.folder / "syncer")
        return None if began is None else time.time() - began.wall_s
