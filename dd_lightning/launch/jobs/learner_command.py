"""The command and the environment of a learner, the same for every launcher and for sites."""

from __future__ import annotations

import zlib
from pathlib import Path

from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.scheduler import RUN_CONFIG, SEED
from dd_lightning.supervision.forks import PYTHON


def learner_command(
    experiment: Experiment, config: Path, *flags: str
) -> tuple[list[str], dict[str, str]]:
    """Return the command that every rank of a learner runs, and the variables that it needs.

    Args:
        config: the run's `config.yaml` on the learner's machine.
        flags: extra arguments for a task's learner. A user's script gets only its own arguments.
    """
    if not experiment.is_script:
        return [*PYTHON, "-m", "dd_lightning.experiment.training.learner", str(config), *flags], {}
    script = experiment.task["script"]
    arguments = experiment.task.get("arguments", ())
    seed = zlib.crc32(f"seed {experiment.seed}".encode())  # unlike those that scripts set
    command = [*PYTHON, "-m", "dd_lightning.launch.jobs.seeded", script, *map(str, arguments)]
    return command, {RUN_CONFIG: str(config.absolute()), SEED: str(seed)}


def learner_identity(syncer: str, learner: str, key: Path | None) -> dict[str, str]:
    """Return the variables that tell a process its syncer, which learner it is, and its key."""
    return {"DD_SYNCER": syncer, "DD_LEARNER": learner} | ({"DD_KEY": str(key)} if key else {})
