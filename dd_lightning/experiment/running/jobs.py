"""The jobs that a run's launcher supervises itself, on its machine or in virtual time.

This launcher sees the event log. So a start counts as failed if it ends before it has joined,
however long that took.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.errors import REPLACED, ExitCode
from dd_lightning.experiment.running.attendance import FOLLOWED_LINES, Attendance
from dd_lightning.experiment.running.roles import EVALUATOR, LEARNER_PREFIX, PROXY, syncer_index
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.records.tape import TAPE
from dd_lightning.records.tape_parts import NewRows, uncompressed
from dd_lightning.supervision.processes import Process
from dd_lightning.supervision.restarts import GIVE_UP, RESTART, Decision, Restarts
from dd_lightning.supervision.supervisor import Job, Supervisor

RESTART_NICE = 10  # until a process has joined again, so that its imports slow nobody's steps
TOLD_EARLY = (-signal.SIGTERM, -signal.SIGINT)  # exit codes of one that had no handlers yet


class RunJobs(Supervisor):
    """The supervisor of a run's jobs, which are named by their roles.

    Args:
        start_process: starts a role's process. Its second argument says whether the role has had
            one before, so that a syncer resumes.
    """

    def __init__(
        self,
        settings: Settings,
        folder: Path,
        start_process: Callable[[str, bool], Process],
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(clock)
        self.attendance = Attendance()
        self.settings = settings
        self.start_process = start_process
        self.say = say
        self.niced: set[str] = set()  # the roles whose process has a lower priority
        self._tape = NewRows(folder / TAPE, uncompressed(folder / TAPE).stop, FOLLOWED_LINES)
        self._has_told_of_nice = False

    def start_role(self, role: str, again: bool = False) -> Process:
        """Start a role's process. A learner that returns keeps the count of its restarts."""
        return self.start(self._jobs.get(role) or RoleJob(role, self, again))

    def start_if_away(self, role: str) -> bool:
        """Start a role's process unless it has one, or is about to be restarted. Say if it did."""
        is_away = role not in self.running and role not in self.waiting
        if is_away:
            self.start_role(role)
        return is_away

    def learners(self) -> list[Process]:
        return [found for role, found in self.running.items() if role.startswith(LEARNER_PREFIX)]

    def syncers(self) -> list[Process]:
        return [found for role, found in self.running.items() if syncer_index(role) is not None]

    def joined(self, role: str) -> Process | None:
        """Return the role's process if it is alive and has joined the run."""
        process = self.running.get(role)
        is_there = process is not None and not process.has_ended()
        return process if is_there and self.attendance.has_joined(role) else None

    def follow(self) -> None:
        """Read the event log on, and give those that have joined their full priority back."""
        for event in self._tape.read():
            self.attendance.feed(event)
        for role, process in self.running.items():
            is_off_the_log = role == PROXY or syncer_index(role)
            sign = "ready" if role == PROXY else "listening"
            if is_off_the_log and not self.attendance.has_joined(role) and process.said(sign):
                self.attendance.listens(role)
            if role in self.niced and self.attendance.has_joined(role):
                self.niced.remove(role)
                self._restore_priority(process)

    def _restore_priority(self, process: Process) -> None:
        if not process.renice() and not self._has_told_of_nice:
            self._has_told_of_nice = True
            self.say(
                f"restarted processes keep nice {RESTART_NICE}: "
                "this user may not raise a priority (root may)"
            )


class RoleJob(Job[Process]):
    """One role of a run. With `again` even its first process continues an earlier one."""

    def __init__(self, role: str, run: RunJobs, again: bool) -> None:
        self.name = role
        self._run = run
        self._again = again
        self._restarts = Restarts(run.settings.max_restarts, run.settings.restart_after_s)
        self._is_restart = False

    def start(self) -> Process:
        run = self._run
        if self._is_restart:
            run.follow()  # the log so far is about the process before
        process = run.start_process(self.name, self._again or self._is_restart)
        run.attendance.started(self.name)
        if self._is_restart:
            process.renice(RESTART_NICE)
            run.niced.add(self.name)
        return process

    def judge(self, process: Process, code: int, seconds: float) -> Decision:
        run = self._run
        run.follow()
        decision = self._decide(process, code)
        self._is_restart = decision.what == RESTART
        if self._is_restart:
            run.attendance.died(self.name)
            run.say(f"{process.ending()}; it is started again")
        return decision

    def _decide(self, process: Process, code: int) -> Decision:
        attendance = self._run.attendance
        if self.name == EVALUATOR:
            return Decision(GIVE_UP, "an evaluator is not started again", code)
        if code > 0 and syncer_index(self.name) is not None and REPLACED in process.tail():
            return Decision(GIVE_UP, "another machine has taken over the run", code)
        if code != ExitCode.FINISHED and self.name in attendance.kept_out:
            return Decision(GIVE_UP, "the guard keeps it out", code)
        code = ExitCode.INTERRUPTED if code in TOLD_EARLY else code
        return self._restarts.after(code, had_started=attendance.has_joined(self.name))
