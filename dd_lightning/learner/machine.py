"""The memory and cores that a learner needs. Launchers use this too, so it imports no torch."""

from __future__ import annotations

import math

from dd_lightning.protocol import AlgorithmConfig

CPUS_PER_GPU = 4  # that a learner on GPUs is expected to keep busy, with its data loaders
MOST_CODEC_THREADS = 8  # more would only wait for memory
DEFAULT_GPU_MEMORY_BYTES = 80e9

SMALL = 1 << 20  # elements: a fragment of no more is always whole on the device
MOST_OF_MODEL, MOST_OF_DEVICE = 1 / 3, 1 / 32  # that a larger one may be, as float32
PIECES = 24  # of the model, in which it moves otherwise

PROCESS_BYTES = 760e6  # Python, torch and Lightning without a model
RANK_BYTES = {"cpu": 2e9, "gpu": 16e9}  # an allowance for a rank's libraries and data loaders
# Bytes for each parameter.
WEIGHT_BYTES = 4
STATE_BYTES = 12  # the weight and AdamW's state, as a checkpoint has them
TRAINING_BYTES = 18  # these, the gradient, and what the allocator keeps of temporary tensors
RESIDUAL_BYTES = 2  # the error feedback of the codec
# Float32 fragments or pieces; tests/gpu holds runs to these.
WORKING_FRAGMENTS = 3  # on the host, while one is encoded and another is decoded
STAGED_FRAGMENTS = 3  # on the device: two that wait for their boundary, and one that leaves
BLENDED_FRAGMENTS = 3  # on top, to rebase or mix: own weights, their base, and the result
PINNED_FRAGMENTS = 9  # both ways; torch rounds each up to a power of two
DEVICE_PIECES = PINNED_PIECES = 2


def codec_threads(cores: int) -> int:
    """Return the threads that encode a fragment on so many cores. As many decode another."""
    return max(1, min(cores // 2, MOST_CODEC_THREADS))


def piece_size(fragment: float, model: float, device_bytes: float) -> int | None:
    """Return how many elements of a fragment move between host and device at a time.

    None means that the fragment is small enough to be whole on the device, several times over.
    """
    most = int(MOST_OF_DEVICE * device_bytes / WEIGHT_BYTES)
    if fragment <= min(most, max(SMALL, MOST_OF_MODEL * model)):
        return None
    return min(most, math.ceil(model / PIECES))


def gpu_memory_of(
    parameters: float, fragments: int, apply: str, gpu_memory: float
) -> tuple[float, float]:
    """Return the most that a learner adds to training: bytes on its first GPU, and pinned bytes."""
    piece = piece_size(parameters / fragments, parameters, gpu_memory)
    size = WEIGHT_BYTES * (piece or parameters / fragments)
    block = 2 ** math.ceil(math.log2(size))
    if piece is not None:
        return DEVICE_PIECES * size, PINNED_PIECES * block
    on_device = STAGED_FRAGMENTS + BLENDED_FRAGMENTS * (apply != "overwrite")
    return on_device * size, PINNED_FRAGMENTS * block


def host_memory(
    algorithm: AlgorithmConfig,
    parameters: float,
    device: str,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
    keeps_residual: bool = True,
) -> float:
    """Return the bytes of host memory that rank 0 holds while it trains on a "cpu" or a "gpu"."""
    each = WEIGHT_BYTES * (1 + WORKING_FRAGMENTS / algorithm.fragments)  # the global weights
    each += RESIDUAL_BYTES * keeps_residual
    if device == "cpu":
        return PROCESS_BYTES + parameters * (each + TRAINING_BYTES)
    each += WEIGHT_BYTES * (algorithm.apply == "rebase")  # the base of its own changes
    _, pinned = gpu_memory_of(parameters, algorithm.fragments, algorithm.apply, gpu_memory)
    return PROCESS_BYTES + parameters * each + pinned


def node_memory(
    algorithm: AlgorithmConfig,
    parameters: float,
    device: str,
    ranks: int,
    is_sharded: bool = False,
    gpu_memory: float = DEFAULT_GPU_MEMORY_BYTES,
) -> int:
    """Return the bytes to ask a scheduler for on each node of a learner, with `ranks` on the node.

    Beside `host_memory`, the training state passes through the host when it is saved, loaded or
    given to a peer. Each rank has all of it unless the model is sharded, as it must be if it does
    not fit on one GPU.
    """
    is_sharded |= device == "gpu" and TRAINING_BYTES * parameters > gpu_memory
    replicas = 1 if is_sharded else ranks
    each = STATE_BYTES * replicas + TRAINING_BYTES * (replicas - 1) * (device == "cpu")
    steady = host_memory(algorithm, parameters, device, gpu_memory)
    return round(steady + parameters * each + ranks * RANK_BYTES[device])
