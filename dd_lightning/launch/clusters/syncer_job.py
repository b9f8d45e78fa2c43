"""Works out the cores and memory that a syncer's job requests from Slurm or Ray."""

from __future__ import annotations

from typing import Any

from dd_lightning.experiment.job_sizes import (
    evaluator_memory,
    has_half_weights,
    with_expected_merge,
    with_memory,
)
from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.protocol.config import AUTO

UNKNOWN_SIZE = (
    "The model's size is not known yet. For a large model give it, as launcher.parameters=1e9, and "
    "the jobs ask for the cores and the memory that they need."
)


def syncer_options(settings: Settings, index: int = 0) -> dict[str, Any]:
    """Return `launcher.syncer`, with the model's cores and memory where the user names none."""
    from dd_lightning.syncer.machine import request_for  # imports torch

    launcher = settings.launcher
    parameters = settings.launcher.parameters or 0
    options = {
        str(name).replace("-", "_"): value for name, value in (launcher.syncer or {}).items()
    }
    config = with_expected_merge(settings.syncer_for(parameters), settings.values)
    request = request_for(
        config, parameters, settings.experiment.syncers, has_half_weights=has_half_weights(settings)
    )
    evaluator = evaluator_memory(settings, parameters, launcher.frozen_parameters or 0)
    memory = request.memory_bytes + (evaluator if index == 0 else 0)
    cores = "num_cpus" if launcher.name == "ray" else "cpus_per_task"
    if options.get(cores) == AUTO:
        options[cores] = request.cores
    return with_memory(settings, options, memory)


def about_syncer_job(settings: Settings) -> str:
    """Return a line that shows the CPUs and memory requested for the syncer's job, as settings."""
    options = syncer_options(settings)
    launcher = settings.launcher
    names = [name for name in ("cpus_per_task", "num_cpus", "mem", "memory") if options.get(name)]
    asked = " ".join(f"launcher.syncer.{name}={options[name]}" for name in names) or "the defaults"
    is_guess = not launcher.parameters and AUTO in (launcher.syncer or {}).values()
    count = settings.experiment.syncers
    whose = "the syncer's job" if count == 1 else f"the first of the {count} syncers' jobs"
    return f"{whose} asks for {asked}" + (f". {UNKNOWN_SIZE}" if is_guess else "")
