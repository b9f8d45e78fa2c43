"""The cores, memory and disk that a syncer needs, for `estimate` and for the launchers."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.defaults.merge_cost import MergeCost
from dd_lightning.protocol.room import room_bytes
from dd_lightning.protocol.saving.checkpoint_interval import BYTES_A_PARAMETER as CHECKPOINT_BYTES
from dd_lightning.protocol.saving.checkpoint_interval import checkpoint_interval_s
from dd_lightning.syncer.history import CheckpointInfo, thinned

MOST_THREADS = 32  # of merge_threads=auto; a larger model is better served by several syncers
PARAMETERS_A_THREAD = 125e6  # for which `merge=auto` is given a thread to whiten, at most
QUICKEST_STEP_S = 0.25  # that is assumed where the step's time is not known
# CPU seconds for a GB on the wire, in either direction, as in scripts/benchmarks/bench_ports.py.
WIRE_S = 2.1  # of all threads, with the relay's
CIPHER_S = 0.8  # of the one that encrypts, on a fast core: 10 Gbit/s
SHARED_CIPHER = 0.5  # of a core
SPARE_FILES = 1.2  # which checkpoints stay depends on the exact steps at which they are written
MOST_PLAYED = 2000  # checkpoints; a run with more fills the whole history

EMPTY_BYTES = 523e6  # its process without a model: torch and Lightning, measured
LOADED_BYTES = 190e6  # what the first merges and checkpoints load, Numba too
LAUNCHER_BYTES = 800e6  # the processes beside it in its job
# Bytes for each parameter.
WEIGHT_BYTES = 4
RESTING_BYTES = 12  # the global weights, their momentum, and the version that learners hold
OLDER_VERSIONS = 3  # that are kept at most for learners that still hold them
# Float32 fragments.
WORKING_FRAGMENTS = 3  # the new version; weights and momentum, if a checkpoint still reads them
WHITENING_FRAGMENTS = 3  # at most: the update, its weak part and its Gram matrices


class Traffic(NamedTuple):
    """What a codec costs the syncer, in bytes for each parameter."""

    wire_bytes: float  # of one learner's upload and download together
    older_bytes: float  # at most, in the versions that are kept for learners that are behind


CODEC_TRAFFIC = {
    "int4": Traffic(1.03, 3.6),  # seven changes
    AUTO: Traffic(1.03, 4.6),  # and 8 bits for a joiner, or else the copy of one thin downlink
    "int8": Traffic(2.03, 3.1),  # three changes
    "bf16": Traffic(4.0, 6.0),
    "none": Traffic(8.0, 0.0),
}
OTHER_TRAFFIC = Traffic(8.0, 12.0)  # a codec whose downloads and older versions may be whole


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
    working = fragment * (WORKING_FRAGMENTS + (WHITENING_FRAGMENTS if load.whitens else 0))
    return EMPTY_BYTES + LOADED_BYTES + resting + working + load.contribution_bytes


def checkpoint_bytes(
    config: SyncerConfig, parameters: float, steps: int | None = None, every: float = 1.0
) -> float:
    """Return the most that the checkpoints of so many parameters take on a disk, together with
    the snapshot of each learner that a recovery keeps there.

    Args:
        steps: of the run; None if it has no known end.
        every: the steps between two checkpoints.
    """
    files = config.checkpoint_keep + config.checkpoint_history + 2  # the first, and the next
    if steps is not None and steps / every <= MOST_PLAYED:
        files = min(files, int(SPARE_FILES * _most_files(config, steps, every)))
    return (files * CHECKPOINT_BYTES + (config.learners or 1) * WEIGHT_BYTES) * parameters


def _most_files(config: SyncerConfig, steps: int, every: float) -> int:
    """Play a run's checkpoints through the syncer's rule, and count those that exist at once."""
    saved_at = [round(number * every) for number in range(1, math.ceil(steps / every))]
    kept = [CheckpointInfo("step-1-0.ckpt", 0)]
    most = 0
    for number, step in enumerate([*saved_at, steps], start=1):
        kept.append(CheckpointInfo(f"step-1-{number}.ckpt", step))
        most = max(most, len(kept))
        kept = thinned(kept, config.checkpoint_keep, config.checkpoint_history)
    return most


def cipher_s(num_bytes: float) -> float:
    """Return the time in which the syncer's one network thread encrypts or decrypts so much."""
    return CIPHER_S * num_bytes / 1e9


def usual_step_s(parameters: float) -> float:
    """Return the step that is assumed for a model: 1 s for a billion parameters, 4 s for eight."""
    return max(QUICKEST_STEP_S, math.pow(parameters / 1e9, 2 / 3))


@dataclass(frozen=True, slots=True)
class Request:
    """What to ask a scheduler for on behalf of a syncer. `merge_threads` are among the `cores`."""

    cores: int
    memory_bytes: int
    disk_bytes: int = 0
    merge_threads: int = 1


def request_for(
    config: SyncerConfig,
    parameters: float,
    syncers: int = 1,
    thin_groups: int = 0,
    step_s: float | None = None,
    steps: int | None = None,
    has_half_weights: bool = False,
) -> Request:
    """Return what each of the syncers needs that share a model of so many trained parameters.

    The memory is that of the highest load. It leaves out the checkpoint that a resume or a rollback
    maps, since the kernel takes those pages back when memory is short.

    Args:
        step_s: None takes `usual_step_s`.
        steps: of the run; None if it has no known end.
        has_half_weights: the learners train weights of 16 bits, and so upload differences.
    """
    algorithm = config.algorithm
    step_s = step_s or usual_step_s(parameters)
    own = parameters * largest_share(config, syncers)
    learners = algorithm.max_learners or config.learners or 1
    cost = MergeCost.of_size(config, max(1.0, parameters), syncers)
    whitens = algorithm.merge == AUTO or cost.strips(learners, step_s) > 0
    traffic = CODEC_TRAFFIC.get(str(algorithm.codec), OTHER_TRAFFIC)
    if algorithm.codec == "none" and has_half_weights:
        traffic = OTHER_TRAFFIC
    cycle_s = step_s * algorithm.sync_every

    threads = config.merge_threads
    if isinstance(threads, str):
        # Merges take at most half of the time, so that one does not wait for the one before.
        needed = math.ceil(2 * cost.summing_s(learners) * cost.fragments / cycle_s)
        if whitens:
            whitening = cost.threads_needed(learners, step_s)
            if algorithm.merge == AUTO:  # with fewer threads it whitens narrower strips
                whitening = min(whitening, math.ceil(own / PARAMETERS_A_THREAD))
            needed = max(needed, whitening)
        threads = min(max(1, needed), MOST_THREADS)
    # One core serves the protocol and the checkpoints. The cipher needs one of its own only if it
    # is busy, and no whitening threads idle between two merges.
    cipher_share = WIRE_S * learners * own * traffic.wire_bytes / 1e9 / cycle_s
    other_cores = 2 if cipher_share > SHARED_CIPHER and not whitens else 1

    room = room_bytes(parameters / algorithm.fragments, algorithm.max_in_flight)
    highest = Load(
        contribution_bytes=learners * min(room, WEIGHT_BYTES * own),
        older_bytes=traffic.older_bytes,
        thin_groups=thin_groups,
        whitens=whitens,
    )
    memory = memory_under(highest, config, parameters, syncers) + LAUNCHER_BYTES
    # The first syncer's folder holds the parts of all.
    disk = checkpoint_bytes(config, parameters, steps, checkpoint_interval_s(config, own) / step_s)
    return Request(threads + other_cores, round(memory), round(disk), threads)
