"""How a tensor becomes bytes on the wire and back: raw, or outer gradients in 16, 8 or 4 bits.

Bytes are little-endian, row-major, and carry no shape or dtype: the typed header beside them does.
Nothing is unpickled; a wrong number of bytes is refused.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.checks import refuse
from dd_lightning.algorithm.rounding import PLAIN, ROW, Rounding, are_finite, for_full_rows
from dd_lightning.algorithm.sums import (
    PIECE,
    Difference,
    Rounded,
    Source,
    Whole,
    large_empty,
    pieces,
)

_DTYPES = {
    "float32": torch.float32,
    "float64": torch.float64,
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_TERMS = (torch.float32, torch.float32, torch.bfloat16)  # that `round_rows` takes
_ZEROS = np.zeros(PIECE, np.float32)  # in place of a term that is not there
Bytes = bytes | bytearray | memoryview


def dtype_name(dtype: torch.dtype) -> str:
    """Return the wire name of a floating dtype, such as "bfloat16".

    Raises:
        ValueError: any other dtype.
    """
    if dtype not in _NAMES:
        fix = "Freeze such tensors, or keep them out of the module's persistent state."
        raise refuse("dtype", dtype, " | ".join(_DTYPES), fix)
    return _NAMES[dtype]


def dtype_from_name(name: str) -> torch.dtype:
    """Return the dtype of a wire name.

    Raises:
        ValueError: an unknown name.
    """
    if not isinstance(name, str) or name not in _DTYPES:
        raise refuse("dtype", name, " | ".join(_DTYPES))
    return _DTYPES[name]


@runtime_checkable
class Codec(Protocol):
    """A codec; the `_target_` of `algorithm.codec` is a class of such objects.

    `encodes` says what it is given: a learner's "values", or its "delta" (base minus local).

    A class of deltas may have the methods of `InPieces` too. With those it may have `makes_up =
    True`: what it leaves out of one delta is then added to the next, and Θ travels by it too, as
    its changes.
    """

    name: str
    encodes: Literal["values", "delta"]

    def encode(self, tensor: Tensor) -> Bytes:
        """Return the bytes of `tensor`; they may share its memory, so it must not change."""
        ...

    def decode(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return a CPU tensor of `shape` and `dtype` from what `encode` gave. It may share memory
        with `buffer`: nobody writes to either."""
        ...

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the exact number of bytes that `encode` gives for such a tensor."""
        ...


class Opened:
    """A tensor that stays in its codec's bytes and is decoded piece by piece: a `Source`."""

    shape: torch.Size
    dtype: torch.dtype

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        self.shape, self.dtype = torch.Size(shape), dtype

    def put(self, index: int, out: Tensor) -> None:
        """Decode elements PIECE · index and following into `out`."""
        raise NotImplementedError

    def add(self, index: int, base: Tensor, out: Tensor) -> None:
        """As `put`, with `base` added. Both are float32, and not the same memory."""
        self.put(index, out)
        out.add_(base)

    def is_finite(self) -> bool:
        """Whether all its values are finite numbers."""
        raise NotImplementedError

    def decoded(self) -> Tensor:
        """All of it."""
        found = large_empty(self.shape.numel(), self.dtype)
        for index, piece in enumerate(pieces(found)):
            self.put(index, piece)
        return found.view(self.shape)


@runtime_checkable
class InPieces(Protocol):
    """What a codec of deltas needs so that no tensor is in memory decoded, or encoded twice."""

    def encode_into(self, source: Source, data: Tensor, left_out: Tensor | None = None) -> None:
        """Write the bytes of `source` into `data`, of uint8. A codec that `makes_up` may be given
        `left_out`, of bfloat16, and writes there what its rounding leaves out."""
        ...

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        """Return what `decode` would, still encoded; `dtype` is float32 or float64."""
        ...


@dataclass(frozen=True, slots=True)
class NoCodec:
    """Codec `none`: raw values in their own dtype; contiguous CPU tensors are not copied."""

    name: ClassVar[str] = "none"
    encodes: ClassVar[Literal["values", "delta"]] = "values"

    def encode(self, tensor: Tensor) -> memoryview:
        dtype_name(tensor.dtype)
        return _to_bytes(tensor)

    def decode(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        return _from_bytes(buffer, shape, dtype)

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return math.prod(shape) * dtype.itemsize


class _Deltas(Codec, InPieces):
    """What codecs of deltas share: a whole tensor is encoded and decoded piece by piece too."""

    encodes: ClassVar[Literal["values", "delta"]] = "delta"

    def encode(self, tensor: Tensor) -> memoryview:
        dtype_name(tensor.dtype)
        data = torch.empty(self.num_bytes(tensor.shape, tensor.dtype), dtype=torch.uint8)
        self.encode_into(Whole(tensor), data)
        return _to_bytes(data)

    def decode(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        return self.open(buffer, shape, dtype).decoded()


class BFloat16Codec(_Deltas):
    """Codec `bf16`: deltas rounded to nearest even in bfloat16, relative error at most 2^-8.

    Only deltas: rounded values would move Theta by the rounding at every merge.
    """

    name: ClassVar[str] = "bf16"

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return math.prod(shape) * torch.bfloat16.itemsize

    def encode_into(self, source: Source, data: Tensor, left_out: Tensor | None = None) -> None:
        for index, out in enumerate(data.view(torch.bfloat16).split(PIECE)):
            out.copy_(_piece_of(source, index))

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        return _OpenedHalves(_from_bytes(buffer, shape, torch.bfloat16), dtype)


class _OpenedHalves(Opened):
    def __init__(self, tensor: Tensor, dtype: torch.dtype) -> None:
        super().__init__(tensor.shape, dtype)
        self._pieces = pieces(tensor)

    def put(self, index: int, out: Tensor) -> None:
        out.copy_(self._pieces[index])

    def is_finite(self) -> bool:
        wide = torch.empty(min(PIECE, self.shape.numel()), dtype=torch.float32)
        for piece in self._pieces:
            found = wide[: len(piece)].copy_(piece)
            # the fastest pass; a sum of large squares may overflow all the same
            if not math.isfinite(float(torch.dot(found, found))) and not found.isfinite().all():
                return False
        return True


class _WholeNumbers(_Deltas):
    """Deltas in whole numbers of `BITS` bits, as `rounding.py` makes them.

    The bytes are the grids of all rows, then their codes, then zeros up to a multiple of 4. The
    last row of a tensor may be shorter than the others.
    """

    makes_up: ClassVar[bool] = True
    BITS: ClassVar[int]

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        numel = math.prod(shape)
        return 4 * (math.ceil(numel / ROW) + math.ceil(numel * self.BITS / 32))

    def encode_into(self, source: Source, data: Tensor, left_out: Tensor | None = None) -> None:
        _Rows(self.BITS, data, source.shape, source.dtype).write(source, left_out)

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        data = _from_bytes(buffer, (self.num_bytes(shape, dtype),), torch.uint8)
        return _Rows(self.BITS, data, shape, dtype)


class Int8Codec(_WholeNumbers):
    """Codec `int8`."""

    name: ClassVar[str] = "int8"
    BITS = 8


class Int4Codec(_WholeNumbers):
    """Codec `int4`."""

    name: ClassVar[str] = "int4"
    BITS = 4


class _Rows(Opened):
    """The grids and codes of one tensor, in their bytes."""

    def __init__(self, bits: int, data: Tensor, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        raw, end = data.numpy(), 4 * math.ceil(self.shape.numel() / ROW)
        self._bits, self._grids, self._codes = bits, raw[:end].view(np.uint32), raw[end:]

    @property
    def rounded(self) -> Rounded:
        """See `Source`."""
        full, width = self.shape.numel() // ROW, ROW * self._bits // 8
        return Rounded(self._bits, self._grids[:full], _matrix(self._codes, full, width))

    def write(self, source: Source, left_out: Tensor | None) -> None:
        """Round `source` into these bytes."""
        numel = self.shape.numel()
        self._codes[-3:] = 0  # they may lie behind the last code
        kept = None if left_out is None else _bits_of(left_out)
        unused = np.empty(min(PIECE, numel), np.uint16)
        for index, terms in enumerate(_terms_of(source)):
            left = unused if kept is None else kept[index * PIECE :]
            for rounding, rows in self._rows(index, *terms, left):
                rounding.round_rows(self._bits, *rows)

    def put(self, index: int, out: Tensor) -> None:
        narrow = out.float()  # `out` itself, if that is float32
        for rounding, (grids, codes, rows) in self._rows(index, narrow.numpy()):
            rounding.add_rows(self._bits, grids, codes, _matrix(_ZEROS, 1, rows.shape[1]), rows)
        if narrow is not out:
            out.copy_(narrow)

    def add(self, index: int, base: Tensor, out: Tensor) -> None:
        for rounding, rows in self._rows(index, base.numpy(), out.numpy()):
            rounding.add_rows(self._bits, *rows)

    def is_finite(self) -> bool:
        return are_finite(self._grids)

    def _rows(self, index: int, *numbers: np.ndarray) -> Iterator[tuple[Rounding, list]]:
        """Grids, codes and `numbers` of a piece as matrices: its full rows, then a short one."""
        numel = self.shape.numel()
        full, rest = divmod(min(PIECE, numel - index * PIECE), ROW)
        for first, count, width in ((0, full, ROW), (full, 1, rest)):
            if count and width:
                row = index * PIECE // ROW + first
                codes = self._codes[row * ROW * self._bits // 8 :]
                rows = [
                    self._grids[row : row + count],
                    _matrix(codes, count, math.ceil(width * self._bits / 8)),
                    *(_matrix(one[first * ROW :], count, width) for one in numbers),
                ]
                yield for_full_rows(numel >= PIECE) if width == ROW else PLAIN, rows


def _matrix(flat: np.ndarray, rows: int, width: int) -> np.ndarray:
    return flat[: rows * width].reshape(rows, width)


def _piece_of(source: Source, index: int) -> Tensor:
    piece = torch.empty(min(PIECE, source.shape.numel() - index * PIECE), dtype=source.dtype)
    source.put(index, piece)
    return piece


def _terms_of(source: Source) -> Iterator[tuple[np.ndarray, ...]]:
    """Each piece as the a − b + c of `round_rows`. Where it is that already, nothing is copied."""
    begins, nothing = range(0, source.shape.numel(), PIECE), _ZEROS.view(np.uint16)
    terms = source.terms if isinstance(source, Difference) else []
    if terms and all(term.dtype == dtype for term, dtype in zip(terms, _TERMS, strict=False)):
        a, b = terms[0].numpy(), terms[1].numpy()
        c = _bits_of(terms[2]) if len(terms) == 3 else None
        return ((a[i:], b[i:], nothing if c is None else c[i:]) for i in begins)
    return ((_piece_of(source, i // PIECE).float().numpy(), _ZEROS, nothing) for i in begins)


def _bits_of(halves: Tensor) -> np.ndarray:
    return halves.view(-1).view(torch.uint16).numpy()


def _require_little_endian() -> None:
    if sys.byteorder != "little":
        raise RuntimeError("tensors travel little-endian; this machine is big-endian.")


def _to_bytes(tensor: Tensor) -> memoryview:
    _require_little_endian()
    flat = tensor.detach().cpu().contiguous().reshape(-1)
    return memoryview(flat.view(torch.uint8).numpy())


def _from_bytes(buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    _require_little_endian()
    source = np.frombuffer(buffer, dtype=np.uint8)
    expected = math.prod(shape) * dtype.itemsize
    if source.size != expected:
        raise ValueError(
            f"buffer holds {source.size} bytes; shape {tuple(shape)} of {dtype} takes "
            f"exactly {expected}. The message is truncated or belongs to another layout."
        )
    if source.size and source.flags.writeable:
        return torch.frombuffer(buffer, dtype=dtype).view(tuple(shape))
    tensor = torch.empty(tuple(shape), dtype=dtype)
    tensor.view(-1).view(torch.uint8).numpy()[:] = source
    return tensor
