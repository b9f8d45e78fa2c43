"""Works out the memory of a run's jobs, for Slurm, Ray and `estimate`."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from dd_lightning.experiment.settings.tree import Settings
from dd_lightning.learner.process.machine import node_memory
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.settings.nested import value_at

SMALL_MODEL = 20_000_000  # parameters; up to here the scheduler's default memory is left alone
SLURM_MEMORY = ("mem_per_cpu", "mem_per_gpu")  # other ways to book memory
SBATCH_MEMORY = ("SBATCH_MEM_PER_NODE", "SBATCH_MEM_PER_CPU", "SBATCH_MEM_PER_GPU")
WHOLE_NODE = 0  # as sbatch's --mem
EVALUATOR_BYTES_A_PARAMETER = 12  # its model, the checkpoint that it loads, and activations
EVALUATOR_BYTES_IF_FROZEN = 8  # the checkpoint lacks a frozen parameter
OPTIMIZER_KIND = "task.module.optimizer.kind"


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


def evaluator_memory(settings: Settings, parameters: float, frozen: float = 0) -> int:
    """Return the bytes of the evaluator, which runs beside the first syncer. A script has none."""
    needed = EVALUATOR_BYTES_A_PARAMETER * parameters + EVALUATOR_BYTES_IF_FROZEN * frozen
    return 0 if settings.experiment.is_script else round(needed)


def with_expected_merge(config: SyncerConfig, values: Mapping[str, Any]) -> SyncerConfig:
    """Return the settings with the rule that `merge=auto` will take, where the task shows that."""
    if config.algorithm.merge == AUTO and value_at(values, OPTIMIZER_KIND) == "muon":
        return replace(config, algorithm=replace(config.algorithm, merge="average"))
    return config
