"""Encodes, checks and merges the `Extra` records, and computes the digests of tensors.

The *layout* assigns a model's tensors to fragments. Whatever it lacks, such as a counter, a frozen
weight or a parameter that appears later, travels as a record in a message's header.
"""

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import torch
from msgspec.structs import replace
from torch import Tensor

from dd_lightning.algorithm import weighted_average
from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.fates import MOST_EXTRA_BYTES, SET_BY_SCRIPT, Fate

CHUNK = 1 << 18  # elements that `digest_of` takes at a time
BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by bytes of an element
MOST_KEPT_BYTES = 3 * MOST_EXTRA_BYTES // 2  # constants and changing values; a header holds them


def record_of(name: str, fate: str, why: str, tensor: Tensor, shape: Sequence[int]) -> Extra:
    """Return a tensor's record without values. `shape` is the full shape of a sharded tensor."""
    sparse = "" if tensor.layout == torch.strided else str(tensor.layout).removeprefix("torch.")
    dtype = str(tensor.dtype).removeprefix("torch.")
    return Extra(name, fate, why, dtype, tuple(shape), sparse=sparse)


def with_values(extra: Extra, dense: Tensor) -> Extra:
    """Return a copy of the record with the values of `dense`, which must be in host memory."""
    flat = dense.detach().contiguous().view(-1)
    return replace(extra, data=flat.view(torch.uint8).numpy().tobytes() if flat.numel() else b"")


def dtype_of(extra: Extra) -> torch.dtype:
    """Return the record's dtype. Raises ValueError if torch has none of that name."""
    dtype = vars(torch).get(extra.dtype)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{extra.name} has dtype {extra.dtype!r}, which torch does not know")
    return dtype


def dense_bytes(extra: Extra) -> int:
    """Return the size of the record's values as a dense tensor."""
    return math.prod(extra.shape) * dtype_of(extra).itemsize


def tensor_of(extra: Extra) -> Tensor:
    """Return the record's values as a dense tensor."""
    if not extra.data:
        return torch.empty(extra.shape, dtype=dtype_of(extra))
    return torch.frombuffer(bytearray(extra.data), dtype=dtype_of(extra)).view(extra.shape)


def check_extra(records: Sequence[Extra]) -> None:
    """Raise ValueError unless all values have the size of their shape, and can be computed with."""
    for record in records:
        if record.data is None:
            continue
        if len(record.data) != dense_bytes(record):
            raise ValueError(
                f"{record.name} has {len(record.data)} bytes, for {record.dtype} {record.shape}"
            )
        if record.fate == Fate.AVERAGED and not can_average(dtype_of(record)):
            raise ValueError(f"{record.name} is {record.dtype}, which has no average")


def can_average(dtype: torch.dtype) -> bool:
    """Return whether `merge_extra` can average tensors of this dtype."""
    real = dtype.to_real() if dtype.is_complex else dtype
    return real in (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def merge_extra(
    kept: Mapping[str, Extra], uploads: Sequence[Sequence[Extra]], weights: Sequence[float]
) -> dict[str, Extra]:
    """Return a fragment's records after a merge.

    A record is averaged if that is its fate, and is otherwise taken from the first uploader. A
    record that no upload has stays as it was.
    """
    sent: defaultdict[str, list[tuple[Extra, float]]] = defaultdict(list)
    for records, weight in zip(uploads, weights, strict=True):
        for record in records:
            if record.why not in SET_BY_SCRIPT:  # which concerns only this merge
                sent[record.name].append((record, weight))
    merged = dict(kept)
    for name, senders in sent.items():
        first = senders[0][0]
        if first.fate != Fate.AVERAGED or first.data is None:
            merged[name] = first
        elif (average := _average(senders)) is not None:
            merged[name] = average
    room = MOST_KEPT_BYTES
    for record in sorted(merged.values(), key=lambda record: len(record.data or b"")):
        room -= len(record.data or b"")
        if room < 0:
            merged[record.name] = replace(record, data=None)
    return merged


def _average(senders: Sequence[tuple[Extra, float]]) -> Extra | None:
    """Average the records whose values are finite and have the shape of the first."""
    first = senders[0][0]
    usable = []
    weights = []
    for record, weight in senders:
        if record.data is None or (record.fate, record.shape) != (first.fate, first.shape):
            continue
        if dtype_of(record).is_complex != dtype_of(first).is_complex:
            continue
        values = as_real(tensor_of(record))
        if values.isfinite().all():
            usable.append(values)
            weights.append(weight)
    if not usable:
        return None
    average = weighted_average(usable, weights)
    return with_values(first, average.to(dtype_of(first).to_real()))


def as_real(tensor: Tensor) -> Tensor:
    """View a complex tensor as pairs of real numbers, and return any other tensor as it is."""
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor


# --------------------------------------------------------------------- digests


def plain_parts(tensor: Tensor) -> list[Tensor]:
    """Return the dense, real tensors that hold a tensor's values; a sparse one has several."""
    tensor = tensor.detach()
    if tensor.layout != torch.strided:
        entries = tensor.to_sparse_coo().coalesce()
        return [entries.indices(), as_real(entries.values())]
    if tensor.is_quantized:
        return [tensor.int_repr()]
    if hasattr(tensor, "__tensor_flatten__"):
        names, _ = tensor.__tensor_flatten__()
        return [part for name in names for part in plain_parts(getattr(tensor, name))]
    return [as_real(tensor)]


def digest_of(tensor: Tensor) -> Tensor:
    """Return a 64-bit checksum of a tensor's values and their places, without a device sync.

    Floating-point values count as rounded to bfloat16, so that learners of different precisions
    agree.
    """
    total = torch.zeros((), dtype=torch.int64, device=tensor.device)
    for part in plain_parts(tensor):
        for chunk in part.reshape(-1).split(CHUNK):
            if chunk.is_floating_point():
                chunk = chunk.to(torch.bfloat16)
            bits = chunk.view(BITS[chunk.element_size()]).to(torch.int64)
            # The factor is FNV's prime, and int64 wraps around.
            total = total * 0x100000001B3 + (bits * _weights(bits.device)[: len(bits)]).sum()
    return total


def digest_text(digest: Tensor) -> str:
    """Format a digest for `Extra.digest`. This waits for the device."""
    return str(int(digest))


@functools.cache
def _weights(device: torch.device) -> Tensor:
    """Return odd numbers without a pattern, the same on every machine."""
    with torch.inference_mode(False):
        mixed = torch.arange(1, CHUNK + 1, dtype=torch.int64, device=device) * 0x2545F4914F6CDD1D
        return ((mixed ^ (mixed >> 29)) * 0x5851F42D4C957F2D) | 1
