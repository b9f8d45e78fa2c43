"""A run in processes of this machine."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.experiment.running.course import WATCH_S, Outcome, Run
from dd_lightning.experiment.running.roles import (
    EVALUATOR,
    PROXY,
    learner_role,
    syncer_index,
    syncer_role,
)
from dd_lightning.experiment.running.supervisor import SupervisedProcesses, Supervisor
from dd_lightning.experiment.running.view import View
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.experiment.training.faults.orders import pause, resume
from dd_lightning.host.ending import AT_SECOND_CTRL_C, end_all, end_learners, kill_learners
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.host.processes import Child, ChildFailed
from dd_lightning.lab.chaos.injector import RunChaos, SmallDisk
from dd_lightning.lab.report.page import report_run
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.launch.sweep import put_aside
from dd_lightning.records.tape import TAPE
from dd_lightning.syncer.folder import read_started

END_STAGE_S = 0.5  # the evaluator gets so long before the syncer is told to end
KILL_MARGIN_S = 0.5  # beyond timeouts.shutdown


def run_locally(
    settings: Settings, folder: Path, view: View, starter: ProcessStarter | None = None
) -> Outcome:
    """Play one run in processes of this machine; arguments as of `Run` and `LocalHost`."""
    host = LocalHost(settings, folder, view.say, starter)
    return Run(settings, folder, host.prepare, view, host, report_run).execute()


class LocalHost:
    """Syncer, proxy, learners and evaluator as processes of this machine; as a `Host`.

    Args:
        starter: starts them; None: the real ones.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        say: Callable[[str], None],
        starter: ProcessStarter | None = None,
    ) -> None:
        self.interrupt = Interrupt()
        self.clock = time.monotonic
        self.sleep: Callable[[float], None] = time.sleep
        self._starts_early = starter is None  # a caller's own starter begins nothing unasked
        self.starter = starter or ProcessStarter(
            settings, folder, self.interrupt, say, starts_early=True
        )
        supervisor = Supervisor(settings.max_restarts, settings.restart_after_s)
        self.processes = SupervisedProcesses(self.starter.start, supervisor, folder / TAPE, say)
        disk_mib = settings.faults.disk_mib
        disk = None if disk_mib is None else SmallDisk(folder / "syncer", disk_mib)
        children = ChaosTargets(self.processes.joined)
        self.chaos = RunChaos(settings.faults, folder, children, say, disk, self._run_clock)
        self._settings, self._folder, self._say = settings, folder, say

    def prepare(self) -> None:
        """Make the task's data, and get ready to start processes."""
        if self._settings.cut is not None:
            put_aside(self._folder, self._settings.cut)
        self.starter.prepare()

    def _run_clock(self) -> float | None:
        """Seconds since the syncer's first start."""
        began = read_started(self._folder / "syncer")
        return None if began is None else time.time() - began.wall_s

    def start(self) -> None:
        """Start the syncers and, once they listen, the proxy and the learners."""
        self.chaos.begin()
        for index in range(self._settings.syncers_here):
            self.processes.start(syncer_role(index), again=self._settings.resume is not None)
        if not self._settings.experiment.is_script:  # whose module nobody knows but itself
            self.processes.start(EVALUATOR)  # reads the initial values while learners start
        addresses = []
        for syncer in self.processes.syncers():
            addresses.append(self.starter.wait_for(syncer, "listening"))
            self._say(f"{syncer.name} listens at {addresses[-1]}")
        self.starter.address = ",".join(addresses)
        if not self._settings.launcher.is_local:
            return  # the cluster starts the learners
        if self._settings.proxied and not self.interrupt.requested:
            self.starter.wait_for(self.processes.start(PROXY), "ready")
        for learner in self._settings.learner_ids:
            if not self.interrupt.requested:
                self.processes.start(learner_role(learner))

    def expects_learners(self) -> bool:
        """Those that are started here are started at once."""
        return False

    def evaluate(self) -> None:
        """Ask the evaluator for its last evaluation, and wait for it."""
        evaluator = self.processes.children.get(EVALUATOR)
        if evaluator is None:
            return
        evaluator.close_stdin()
        timeout_s = self._settings.experiment.evaluate.timeout_s
        deadline = time.monotonic() + timeout_s
        while (code := evaluator.wait(WATCH_S)) is None:
            if self.interrupt.requested:
                return
            if time.monotonic() > deadline:
                said = f"the evaluator did not end within {timeout_s:g} s (evaluate.timeout_s)"
                raise ChildFailed(evaluator, said)
        if code != 0:
            raise ChildFailed(evaluator)

    def end(self) -> list[str]:
        """End learners and evaluator, then the syncers with the proxy."""
        if self._starts_early:
            self.starter.end_early_learners()
        first = dict(self.processes.children)
        last = [
            first.pop(role) for role in [*first] if role == PROXY or syncer_index(role) is not None
        ]
        return self._end_in_stages([[*first.values()], last])

    def _end_in_stages(self, stages: list[list[Child]]) -> list[str]:
        """End these processes. Learners and syncers get the time to write their checkpoints."""
        timeouts, syncers = self._settings.syncer.timeouts, self.processes.syncers()
        timeout_s = timeouts.shutdown + KILL_MARGIN_S
        learners = [child for _, child in self.processes.learners()]
        stages = [[child for child in stage if child not in learners] for stage in stages]
        try:
            for learner in learners:
                learner.terminate()
            self._await_goodbyes(timeout_s)
            killed = end_all(stages, END_STAGE_S, timeout_s, syncers, timeouts.flush)
        except KeyboardInterrupt:
            kill_learners(learners, self._say, AT_SECOND_CTRL_C)
            raise
        finally:
            end_learners(learners, self._say, timeouts.flush)
        return [
            f"the {role} did not end, and was killed after {timeout_s + timeouts.flush:g} s "
            "without progress: what was merged after its last checkpoint is lost. A larger "
            "timeouts.flush gives it longer"
            for role in killed
            if syncer_index(role) is not None
        ]

    def _await_goodbyes(self, timeout_s: float) -> None:
        """Keep the syncer until the learners have made their last uploads, and have left."""
        processes = self.processes
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and any(
            name in processes.supervisor.members and child.exit_code() is None
            for name, child in processes.learners()
        ):
            time.sleep(WATCH_S)
            processes.follow()


class ChaosTargets:
    """The running processes as `lab/chaos` acts on them.

    Args:
        find: the running process of a role, if it has joined.
    """

    def __init__(self, find: Callable[[str], Child | None]) -> None:
        self._find = find
        self._paused: dict[int, subprocess.Popen[bytes]] = {}  # by pid: what will let it go on

    def pid(self, role: str) -> int | None:
        """None while it is not there."""
        child = self._find(role)
        return None if child is None or child.exit_code() is not None else child.pid

    def signal(self, role: str, number: int) -> None:
        """Send a signal; without effect where it has just ended."""
        if (pid := self.pid(role)) is not None:
            os.kill(pid, number)

    def pause(self, role: str, seconds: float) -> None:
        """Stop it for so long; without effect where it has just ended."""
        if (pid := self.pid(role)) is not None:
            self._paused[pid] = pause(pid, seconds)

    def resume(self) -> None:
        """Let all that are paused go on."""
        for pid, waker in self._paused.items():
            waker.kill()
            waker.wait()
            resume(pid)
        self._paused.clear()

    def proxy(self, command: Mapping[str, Any]) -> bool:
        """Write a line to the proxy's stdin; False while it is not there."""
        child = self._find(PROXY)
        return child is not None and child.exit_code() is None and child.tell(json.dumps(command))
