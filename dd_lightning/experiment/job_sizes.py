"""Asks Slurm or Ray for the memory of a job, unless the user has done so."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any

from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.learner.process.machine import node_memory

SMALL_MODEL = 20_000_000  # parameters; up to here the scheduler's default memory is left alone
SLURM_MEMORY = ("mem_per_cpu", "mem_per_gpu")  # other ways to book memory
SBATCH_MEMORY = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
WHOLE_NODE = 0  # as sbatch's --mem


def with_memory(settings: Settings, options: Mapping[str, Any], num_bytes: int) -> dict[str, Any]:
    """Return a job's options with a request for so much memory, if they name none."""
    launcher = settings.launcher
    if (launcher.parameters or 0) + (launcher.frozen_parameters or 0) <= SMALL_MODEL:
        return dict(options)
    if launcher.name == "ray":
        return {"memory": num_bytes, **options}
    if options.keys() & SLURM_MEMORY or os.environ.keys() & SBATCH_MEMORY:
        return dict(options)
    is_alone = options.get("exclusive") is True  # that books a node's cores, but not its memory
    return {"mem": WHOLE_NODE if is_alone else f"{math.ceil(num_bytes / 2**30)}G", **options}


def state_parts(settings: Settings, nodes: int) -> int:
    """Return n, where a node of a sharded learner holds 1/n of a checkpoint in host memory.

    FSDP1 saves and loads the whole state.
    """
    return 1 if settings.experiment.learner.name == "fsdp" else nodes


def has_half_weights(settings: Settings) -> bool:
    """Return whether the learners train weights of 16 bits."""
    return str(settings.values["trainer"].get("precision")).endswith("16-true")


def with_learner_memory(
    settings: Settings,
    options: Mapping[str, Any],
    ranks: int,
    has_gpus: bool,
    nodes: int = 1,
    is_first: bool = True,
) -> dict[str, Any]:
    """Return the options of a learner's job with the memory for so many ranks on each node.

    Args:
        is_first: the request is for the node that has rank 0.
    """
    if not (parameters := settings.launcher.parameters):
        return dict(options)
    config = settings.syncer_for(parameters)
    name = settings.experiment.learner.name
    needed = node_memory(
        config.algorithm,
        parameters,
        "gpu" if has_gpus else "cpu",
        ranks,
        name.startswith("fsdp"),
        config.gpu_memory,
        state_parts(settings, nodes),
        is_first,
        settings.launcher.frozen_parameters or 0,
        has_half_weights(settings),
    )
    return with_memory(settings, options, needed)
