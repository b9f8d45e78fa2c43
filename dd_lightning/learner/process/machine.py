"""Formulas for the memory, cores and waiting time that a learner needs beside its training.

`estimate` and the launchers' requests use them, so this file imports no torch. A fragment usually
moves between GPU and host whole, in the background. One that is too large moves in *pieces*, while
training waits.
"""

from __future__ import annotations

import math

from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.defaults.automatic import (
    DEFAULT_GPU_MEMORY_BYTES,
    MOST_LOAD,
    most_elements,
)

CPUS_PER_GPU = 4  # that a learner on GPUs is expected to keep busy, with its data loaders
MOST_CODEC_THREADS = 8  # more would only wait for memory

SMALL = 1 << 20  # elements: a fragment of no more is always whole on the device
MOST_OF_MODEL = 1 / 3  # a fragment with a larger share of the model moves in pieces
PIECES = 24  # a piece is at most the model divided by this

PROCESS_BYTES = 760e6  # Python, torch and Lightning without a model
RANK_BYTES = {"cpu": 2e9, "gpu": 16e9}  # an allowance for a rank's libraries and data loaders
# Bytes for each parameter.
WEIGHT_BYTES = 4
STATE_BYTES = 12  # the weight and AdamW's state, as a checkpoint has them
TRAINING_BYTES = 18  # these, the gradient, and what the allocator keeps of temporary tensors
HALF_BYTES = 2  # of weights in 16 bits, which the host keeps beside the global ones
RESIDUAL_BYTES = 2  # the error feedback of the codec
PASS_BYTES = 4  # a recovery's snapshot, or a model that waits beside the old one for its install
# Float32 fragments or pieces; tests/gpu holds runs to these.
WORKING_FRAGMENTS = 3  # on the host, while one is encoded and another is decoded
STAGED_FRAGMENTS = 3  # on the device: two that wait for their boundary, and one that leaves
BLENDED_FRAGMENTS = 3  # on top, to rebase or mix: own weights, their base, and the result
PINNED_FRAGMENTS = 9  # both ways; torch rounds each up to a power of two
DEVICE_PIECES = PINNED_PIECES = 2
NCCL_BYTES = 3.3e9  # for sending shards among eight H100s, as NVIDIA/nccl#1685 measured it

# Assumed seconds for a GB at a step boundary. `doctor --learner` measures a whole boundary.
DEVICE_S = {"cpu": 1 / 2, "gpu": 1 / 1000}  # a copy within the device
IN_NODE_S = 1 / 350  # through rank 0's NVLink
BETWEEN_NODES_S = 1 / 50  # through rank 0's network card
# Seconds for a GB that moves in pieces, measured on a CPU.
PIECES_S = 0.22  # out and in, while training waits
BLENDED_PIECES_S = 2.6  # the same with a rebase

TRANSFER_S = 15e-6  # seconds in Python for one send or receive, whatever its size


def codec_threads(cores: int) -> int:
    """Return the threads that encode a fragment on so many cores. As many decode another."""
    return max(1, min(cores // 2, MOST_CODEC_THREADS))


def piece_size(fragment: float, model: float, device_bytes: float) -> int | None:
    """Return how many elements of a fragment move between host and device at a time.

    None means that the fragment is small enough to be whole on the device, several times over.
    """
    most = most_elements(device_bytes)
    if fragment <= min(most, max(SMALL, MOST_OF_MODEL * model)):
        return None
    return min(most, math.ceil(model / PIECES))


def largest_fragment(parameters: float, fragments: int) -> float:
    """Return how many elements the largest of a model's balanced fragments may have."""
    return min(parameters, MOST_LOAD * parameters / fragments)


def gpu_memory_of(
    parameters: float, fragments: int, apply: str, gpu_memory: float
) -> tuple[float, float]:
    """Return the most that a learner adds to training: bytes on its first GPU, and pinned bytes."""
    largest = largest_fragment(parameters, fragments)
    piece = piece_size(largest, parameters, gpu_memory)
    size = WEIGHT_BYTES * (piece or largest)
    block = 2 ** math.ceil(math.log2(size))
    if piece is not None:
        return DEVICE_PIECES * size, PINNED_PIECES * block
    on_device = STAGED_FRAGMENTS + (0 if apply == "overwrite" else BLENDED_FRAGMENTS)
    return on_device * size, PINNED_FRAGMENTS * block


def boundary_s(
    fragment: float,
    tensors: float,
    device: str,
    blends: bool,
    in_pieces: bool = False,
    ranks: int = 1,
    nodes: int = 1,
    is_sharded: bool = False,
) -> float:
    """Return how long all ranks wait while one fragment is copied and another is applied.

    Args:
        fragment, tensors: how many elements and tensors a fragment has.
        blends: the apply reads the learner's own weights, to rebase or mix.
        ranks: of the whole learner.
    """
    gigabytes = WEIGHT_BYTES * fragment / 1e9
    # Within the device, one fragment is copied out and one in. A blend also reads the learner's
    # own weights and their base.
    copies = 4 if blends else 2
    each_s = DEVICE_S[device] * copies  # for each GB
    if in_pieces:
        each_s += BLENDED_PIECES_S if blends else PIECES_S
    if not is_sharded:  # one broadcast
        if ranks > 1:
            each_s += BETWEEN_NODES_S if nodes > 1 else IN_NODE_S
        return gigabytes * each_s
    passes = 3 if blends else 2  # rank 0 gathers the shards and scatters a merge; a blend gathers
    from_own_node = 1 / nodes - 1 / ranks  # shares of a fragment; rank 0's own shard stays
    from_other_nodes = 1 - 1 / nodes
    each_s += passes * (from_own_node * IN_NODE_S + from_other_nodes * BETWEEN_NODES_S)
    return gigabytes * each_s + passes * tensors * (ranks - 1) * TRANSFER_S


def host_memory(
    algorithm: AlgorithmConfig,
    parameters: float,
    device: str,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
    keeps_residual: bool = True,
    has_half_weights: bool = False,
) -> float:
    """Return the bytes of host memory that rank 0 holds while it trains on a "cpu" or a "gpu"."""
    per_weight = WEIGHT_BYTES * (1 + WORKING_FRAGMENTS / algorithm.fragments)  # the global weights
    if keeps_residual:
        per_weight += RESIDUAL_BYTES
    if has_half_weights:
        per_weight += HALF_BYTES
    if device == "cpu":
        return PROCESS_BYTES + parameters * (per_weight + TRAINING_BYTES)
    if algorithm.apply == "rebase":
        per_weight += WEIGHT_BYTES  # the base of its own changes
    _, pinned = gpu_memory_of(parameters, algorithm.fragments, algorithm.apply, gpu_memory)
    return PROCESS_BYTES + parameters * per_weight + pinned


def node_memory(
    algorithm: AlgorithmConfig,
    parameters: float,
    device: str,
    ranks: int,
    is_sharded: bool = False,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
    nodes: int = 1,
    is_first: bool = True,
    frozen: float = 0,
    has_half_weights: bool = False,
) -> int:
    """Return the bytes to ask a scheduler for on one of a learner's `nodes`, with `ranks` on each.

    The first node has rank 0's `host_memory`, and that of a recovery's pass. The training state
    passes through the host when it is saved, loaded or given to a peer. Each rank has all of it
    unless the model is sharded, as it must be if it does not fit on one GPU.

    The `frozen` parameters come on top: a replica holds them in its model, and in the file that it
    loads. Rank 0 of a sharded learner has them whole while it fills the shards.
    """
    frozen_bytes = WEIGHT_BYTES * frozen
    must_be_sharded = device == "gpu" and TRAINING_BYTES * parameters + frozen_bytes > gpu_memory
    is_sharded |= must_be_sharded
    # Copies of the model on this node: 8 under DDP with 8 ranks, and 1/4 under FSDP on 4 nodes.
    replicas = 1 / nodes if is_sharded else ranks
    uncounted = replicas - 1 if is_first else replicas  # `host_memory` counts one replica
    trained_here = uncounted if device == "cpu" else 0
    per_weight = STATE_BYTES * replicas + TRAINING_BYTES * trained_here
    steady = 0.0
    if is_first:
        steady = host_memory(algorithm, parameters, device, gpu_memory, True, has_half_weights)
        steady += PASS_BYTES * parameters
    frozen_copies = 2 * replicas + (1 if is_sharded and is_first else 0)
    return round(
        steady + parameters * per_weight + frozen_copies * frozen_bytes + ranks * RANK_BYTES[device]
    )
