"""The one supervisor: it starts jobs, notices when they end, and starts them again when due.

It knows no place. The backend of a place is a subclass of `Job`, which starts a `Process` there and
says what its end means. `Supervisor` never waits and is given its clock, so a run and a simulation
poll it from their own loops. `supervise` is the loop for whoever has only one job.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from dd_lightning.host.waiting import POLL_S
from dd_lightning.supervision.processes import Process
from dd_lightning.supervision.restarts import RESTART, Decision


class Job[ProcessT: Process](ABC):
    """Something that is to keep running. For each start the supervisor calls these in order."""

    name: str

    @abstractmethod
    def start(self) -> ProcessT:
        """Start a process."""

    def watch(self, process: ProcessT) -> None:  # noqa: B027 - a job need not
        """Look after the running process. This is called at every poll."""

    def end(self, process: ProcessT) -> None:
        """End the process if it still runs, and whatever it has left behind."""
        process.kill()

    @abstractmethod
    def judge(self, process: ProcessT, code: int, seconds: float) -> Decision:
        """Decide what follows a process that has run for `seconds`, usually by `Restarts`."""


class Ended(NamedTuple):
    """A process that has ended, and what follows for its job."""

    name: str
    process: Process
    decision: Decision


class Supervisor:
    """Keeps jobs going for as long as it is polled.

    Attributes:
        running: the present process of each job that has one, by the job's name.
        waiting: the time of the next start, for each job that will be started again.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self.running: dict[str, Process] = {}
        self.waiting: dict[str, float] = {}
        self._jobs: dict[str, Job[Any]] = {}
        self._began_s: dict[str, float] = {}

    def start(self, job: Job[Any]) -> Process:
        """Start a job now. It must not be running."""
        self._jobs[job.name] = job
        self.waiting.pop(job.name, None)
        self.running[job.name] = job.start()
        self._began_s[job.name] = self.clock()
        return self.running[job.name]

    def reap(self) -> list[Ended]:
        """Return the processes that have ended since the last call, and plan their restarts."""
        found = []
        for name, process in list(self.running.items()):
            self._jobs[name].watch(process)
            if process.has_ended():
                found.append(self._settle(name))
        return found

    def restart_due(self) -> None:
        """Start the jobs whose pause is over, in the order of their first starts."""
        for name, job in self._jobs.items():
            if name in self.waiting and self.waiting[name] <= self.clock():
                self.start(job)

    def stop(self, name: str) -> None:
        """End a job without judging its process, and start it no more."""
        self.waiting.pop(name, None)
        if (process := self.running.pop(name, None)) is not None:
            self._jobs[name].end(process)

    def _settle(self, name: str) -> Ended:
        """End a running job's process, judge it, and plan what follows."""
        seconds = self.clock() - self._began_s[name]
        process = self.running[name]
        self.stop(name)
        code = process.exit_code()
        assert code is not None  # `Job.end` has ended it
        decision = self._jobs[name].judge(process, code, seconds)
        if decision.what == RESTART:
            self.waiting[name] = self.clock() + decision.pause_s
        return Ended(name, process, decision)

    def supervise(
        self, job: Job[Any], is_told_to_end: Callable[[], bool] = lambda: False
    ) -> Decision:
        """Run one job until it is over, and return the decision on its last process.

        That decision is `RESTART` only if the caller was told to end before the next start. The job
        is ended in order also when an exception passes, such as Ctrl-C.
        """
        try:
            self.start(job)
            while not is_told_to_end():
                self.restart_due()
                for ended in self.reap():
                    decision = ended.decision
                if not (self.running or self.waiting):
                    return decision
                time.sleep(POLL_S)
            return self._settle(job.name).decision if self.running else decision
        finally:
            self.stop(job.name)
