"""What a cluster's scheduler (its "engine") is told of a run, and what it does for that run."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from dd_lightning.experiment.run_files import KEYS
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.launch.jobs.learner_command import learner_command, learner_identity
from dd_lightning.launch.jobs.syncers import syncer_arguments
from dd_lightning.syncer.folder import CONFIG
from dd_lightning.transport.keys import LEARNER

ASK_S = 2.0  # the shortest pause between two questions to an engine
MOST_ASK_S = 60.0
ENDED = "ended"


@dataclass(frozen=True, slots=True)
class RunProcesses:
    """What an engine starts.

    Args:
        head: command of the one head process; empty at a site, whose syncer is elsewhere.
        learner: command of every rank of every learner; which one it is, its environment says.
        environment: more for the learners.
        has_keys: the run's folder has a key for each learner.
        syncers: commands of the syncers after the first, by their numbers. Each is a job.
    """

    folder: Path
    head: Sequence[str]
    learner: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    has_keys: bool = True
    syncers: Mapping[int, Sequence[str]] = field(default_factory=dict)

    @classmethod
    def of_experiment(cls, settings: Settings, folder: Path) -> RunProcesses:
        """Return the commands of the run that `write_configs` has written into this folder."""
        head = (sys.executable, "-m", "dd_lightning.launch.clusters.head", str(folder))
        command, environment = learner_command(settings.experiment, folder / CONFIG)
        # the syncers' jobs may be queued, or may fetch and load their checkpoints for long
        environment = {**environment, "DD_CONNECT_TIMEOUT": f"{settings.launcher.queue_s:g}"}
        syncer = (sys.executable, "-m", "dd_lightning.cli", "syncer")
        syncers = {
            index: (
                *syncer,
                *syncer_arguments(settings, folder, index, settings.resume is not None),
            )
            for index in range(1, settings.experiment.syncers)
        }
        return cls(folder, head, command, environment, settings.launcher.keys, syncers)

    def learner_environment(self, learner: str) -> dict[str, str]:
        """Return the variables that make a process this learner of the run.

        Args:
            learner: its id, a number, or how a script of the engine writes it, as "$ID".
        """
        if not self.head:
            return dict(self.environment)
        key = self.folder / KEYS / f"{LEARNER}-{learner}.key" if self.has_keys else None
        return {**learner_identity(str(self.folder), learner, key), **self.environment}


class NoAnswer(RuntimeError):
    """The engine did not say which jobs it has. That is not "no jobs": the run may be alive."""


class Engine(Protocol):
    """Places the jobs of the run in one folder, and places anew those that lose their nodes."""

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Hand over the run. Raises SettingError with the reason if the engine refuses it."""

    def states(self) -> dict[str, str]:
        """Return the state of each job that the engine has now, in words and by role.

        Raises:
            NoAnswer: that is not known.
        """

    def cancel(self) -> None:
        """End all jobs of the run. Raises NoAnswer."""

    def log(self, role: str) -> Path:
        """Return the file with what a role's job has printed."""


class JobStates:
    """What an engine has last said of a run's jobs.

    A scheduler's controller serves a whole cluster, and must not be polled. So the pauses between
    two questions double while nothing changes.

    Attributes:
        known: the states by role, or None until the first answer.
    """

    def __init__(self, engine: Engine, clock: Callable[[], float] = time.monotonic) -> None:
        self.known: dict[str, str] | None = None
        self._engine = engine
        self._clock = clock
        self._asked_s = -math.inf
        self._pause_s = ASK_S

    def expect_news(self) -> None:
        """Begin again with the shortest pause."""
        self._pause_s = ASK_S

    def changes(self) -> dict[str, str] | None:
        """Ask, and return the states that have changed, or None if no question is due.

        A job that the engine no longer has is `ENDED`. Raises NoAnswer.
        """
        if self._clock() < self._asked_s + self._pause_s:
            return None
        self._pause_s = min(2 * self._pause_s, MOST_ASK_S)
        before = self.known or {}
        try:
            self.known = self._engine.states()
        finally:
            self._asked_s = self._clock()
        states = sorted((dict.fromkeys(before, ENDED) | self.known).items())
        changed = {role: state for role, state in states if state != before.get(role)}
        if changed:
            self.expect_news()
        return changed

    def has_ended(self, role: str) -> bool:
        """Return whether the engine is known to have no job of this role."""
        return self.known is not None and role not in self.known
