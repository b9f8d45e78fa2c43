"""The cores, memory and disk that a syncer needs, for `estimate` and for the launchers."""

from __future__ import annotations

import math
from dataclasses import dataclass

from dd_lightning.protocol import SyncerConfig, room_bytes
from dd_lightning.protocol.saving.checkpoint_interval import BYTES_A_PARAMETER as CHECKPOINT_BYTES

MOST_THREADS = 32  # of merge_threads=auto; a larger model is better served by several syncers
PARAMETERS_A_THREAD = 125e6  # whose merges one thread keeps up with, at steps of a second

EMPTY_BYTES = 523e6  # its process without a model: torch and Lightning, measured
LOADED_BYTES = 190e6  # what the first merges and checkpoints load, Numba too
LAUNCHER_BYTES = 800e6  # the processes beside it in its job
# Bytes for each parameter.
WEIGHT_BYTES = 4
RESTING_BYTES = 12  # the global weights, their momentum, and the version that learners hold
OLDER_VERSION_BYTES = 2  # at most, which is under the codec bf16
OLDER_VERSIONS = 3  # that are kept at most for learners that still hold them
# Float32 fragments.
WORKING_FRAGMENTS = 3  # the new version; weights and momentum, if a checkpoint still reads them
WHITENING_FRAGMENTS = 3  # at most: the update, its weak part and its Gram matrices


def free_cores(config: SyncerConfig, cores: int, is_loopback: bool = False) -> int:
    """Return the threads of `merge_threads=auto` for a syncer that may use so many cores.

    Args:
        is_loopback: the syncer listens on loopback, so the run's learners and other syncers are on
            its machine. This counts only where `reserved_cores` is not given.
    """
    if config.reserved_cores is not None:
        cores -= config.reserved_cores
    elif is_loopback:
        cores = (cores - (config.learners or 1)) // config.part[1]
    return max(1, min(cores, MOST_THREADS))


def largest_share(config: SyncerConfig, syncers: int) -> float:
    """Return the share of the model at the syncer that has the most fragments."""
    return math.ceil(config.algorithm.fragments / syncers) / config.algorithm.fragments


@dataclass(frozen=True, slots=True)
class Load:
    """The part of a syncer's memory that depends on the links and on the step time."""

    contribution_bytes: float  # of all learners together
    older_bytes: float  # for each parameter, in versions that some learner still holds
    thin_groups: int  # groups of thin downlinks, of which each has its own copy of the weights
    whitens: bool


def memory_under(load: Load, config: SyncerConfig, parameters: float, syncers: int = 1) -> float:
    """Return the bytes that the largest of a model's syncers holds under this load."""
    each = RESTING_BYTES + load.older_bytes + WEIGHT_BYTES * load.thin_groups
    resting = each * parameters * largest_share(config, syncers)
    fragment = WEIGHT_BYTES * parameters / config.algorithm.fragments
    working = fragment * (WORKING_FRAGMENTS + WHITENING_FRAGMENTS * load.whitens)
    return EMPTY_BYTES + LOADED_BYTES + resting + working + load.contribution_bytes


def checkpoint_bytes(config: SyncerConfig, parameters: float) -> float:
    """Return the most that the checkpoints of so many parameters take on a disk."""
    files = config.checkpoint_keep + config.checkpoint_history + 2  # the first, and the next
    return files * CHECKPOINT_BYTES * parameters


@dataclass(frozen=True, slots=True)
class Request:
    """What to ask a scheduler for on behalf of a syncer."""

    cores: int
    memory_bytes: int
    disk_bytes: int = 0


def request_for(
    config: SyncerConfig, parameters: float, syncers: int = 1, thin_groups: int = 0
) -> Request:
    """Return what each of the syncers needs that share a model of so many trained parameters.

    Step times are not known before a run starts, so the cores suit steps of a second. One more core
    is for the connections and for checkpoints. The memory is that of the highest load, and of one
    checkpoint more, as a rollback reads it.
    """
    algorithm, own = config.algorithm, parameters * largest_share(config, syncers)
    threads = config.merge_threads
    if isinstance(threads, str):
        threads = min(max(1, math.ceil(own / PARAMETERS_A_THREAD)), MOST_THREADS)
    room = room_bytes(parameters / algorithm.fragments, algorithm.max_in_flight)
    learners = algorithm.max_learners or config.learners or 1
    highest = Load(
        contribution_bytes=learners * min(room, WEIGHT_BYTES * own),
        older_bytes=OLDER_VERSIONS * OLDER_VERSION_BYTES,
        thin_groups=thin_groups,
        whitens=algorithm.merge != "average",
    )
    memory = memory_under(highest, config, parameters, syncers)
    memory += LAUNCHER_BYTES + CHECKPOINT_BYTES * own
    return Request(threads + 1, round(memory), round(checkpoint_bytes(config, own)))
