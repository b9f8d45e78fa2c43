"""What a cluster's engine is told of a run, and what it does for it."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.run_files import CONFIG, KEYS
from dd_lightning.experiment.running.roles import SYNCER
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.launch.jobs.learner_command import learner_command, learner_identity
from dd_lightning.launch.jobs.syncers import syncer_arguments
from dd_lightning.transport.keys import LEARNER

JOBS = "jobs"  # folder of the run: each job but the head's has a file for its last exit code


def ended_jobs(folder: Path, learners: Collection[str]) -> list[int] | None:
    """Exit codes of the jobs of these learners, and of any that came besides; None while one of
    them may still start or go on."""
    files = {learner_job(folder, learner) for learner in learners}
    files.update(_job_files(folder, LEARNER))
    said = [file.read_text().strip() if file.exists() else "" for file in files]
    return [int(code) for code in said] if all(said) else None


def failed_jobs(folder: Path) -> dict[str, int]:
    """Exit codes of the learners whose jobs have failed for good, by their ids."""
    said = {file.name: file.read_text().strip() for file in _job_files(folder, LEARNER)}
    codes = {name.removeprefix(f"{LEARNER}-"): int(code) for name, code in said.items() if code}
    return {
        one: code
        for one, code in codes.items()
        if code not in (ExitCode.FINISHED, ExitCode.INTERRUPTED)
    }


def forget_jobs(folder: Path) -> None:
    """Remove the exit codes of an earlier start."""
    for file in (*_job_files(folder, LEARNER), *_job_files(folder, SYNCER)):
        file.unlink(missing_ok=True)


def _job_files(folder: Path, kind: str) -> list[Path]:
    """Return the files with an exit code or none yet. The folder may have the user's files too."""
    files = filter(Path.is_file, (folder / JOBS).glob(f"{kind}-*"))
    return [file for file in files if re.fullmatch(rb"(-?\d{1,3})?\s*", file.read_bytes())]


def learner_job(folder: Path, learner: str) -> Path:
    """The file of a learner's job, which is empty until that has ended for good."""
    return folder / JOBS / f"{LEARNER}-{learner}"


def syncer_job(folder: Path, index: int) -> Path:
    """The same file for the job of a syncer after the first."""
    return folder / JOBS / f"{SYNCER}-{index}"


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
        """Of an experiment that `write_configs` has written there."""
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
        """What makes any process that trains with our strategy this learner of the run.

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
    """Places the jobs of the run in one folder, and starts again what dies."""

    def submit(self, settings: Settings, processes: RunProcesses) -> None:
        """Hand over the run. Raises ValueError where the engine refuses it, and says why."""

    def states(self) -> dict[str, str]:
        """In words, by role ("syncer", "learner 0"): the jobs that the engine has now.

        Raises:
            NoAnswer: that is not known.
        """

    def cancel(self) -> None:
        """End all jobs of the run. Raises NoAnswer."""

    def log(self, role: str) -> Path:
        """The file with what a role's job has printed."""
