"""How a tensor becomes bytes on the wire and back: raw, or outer gradients in 16 bits to 1 bit.

Bytes are little-endian, row-major, and carry no shape or dtype: the typed header beside them does.
Nothing is unpickled; a wrong number of bytes is refused.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm import few_bits, rounding
from dd_lightning.algorithm.bundles import Bundle, Places
from dd_lightning.algorithm.checks import refuse
from dd_lightning.algorithm.rounding import ROW, Rounding, are_finite, copy_runs
from dd_lightning.algorithm.sums import (
    PIECE,
    Difference,
    Joined,
    Rounded,
    Source,
    Whole,
    computed,
    each_piece,
    fill,
    pieces,
    scratch,
)

_DTYPES = {
    "float32": torch.float32,
    "float64": torch.float64,
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_WEIGHTS = ({torch.float32}, {torch.bfloat16})  # the dtypes that `round_rows` reads directly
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
    """Compresses tensors for the network. Name yours as the `_target_` of `algorithm.codec`.

    The attribute `encodes` says whether the codec gets a learner's "values", or its "delta", which
    is the base weights minus the learner's.

    A codec of deltas may set `feedback`, from 0 to 1, for error feedback: that share of an upload's
    error is added to the next upload. This does not affect downloads.

    If a codec of deltas has the method of `InPieces`, it may also set `makes_up = True`. All that
    one delta leaves out is then added to the next, and the global weights are downloaded as
    compressed changes too.

    If a subclass of a built-in codec overrides `encode` or `decode`, uploads go through those.
    Downloads stay the built-in codec's, unless the subclass overrides `open`.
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
    """A tensor that stays in its codec's bytes and is read or written in pieces: a `Source`."""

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

    def writer(self, source: Source, left_out: Tensor | None = None) -> Callable[[int], None]:
        """What encodes the piece of `source` with a given index into these bytes. A codec that
        `makes_up` may be given `left_out`, of bfloat16, and writes there what its rounding leaves
        out."""
        raise NotImplementedError

    def write(self, source: Source, left_out: Tensor | None = None) -> None:
        """As `writer`, of all pieces."""
        for _ in each_piece(self.shape.numel(), self.writer(source, left_out)):
            pass

    def is_finite(self) -> bool:
        """Whether all its values are finite numbers."""
        raise NotImplementedError


@runtime_checkable
class InPieces(Protocol):
    """What a codec of deltas needs so that no tensor is in memory decoded, or encoded twice."""

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        """Return what `decode` would, still encoded, and in `buffer` itself where that can be
        written to; `dtype` is float32 or float64."""
        ...


def works_in_pieces(codec: Codec) -> bool:
    """Return whether `open` may stand in for `encode` and `decode`.

    It may not if a subclass has overridden those, since the inherited `open` knows nothing of that.
    """
    for base in type(codec).__mro__:
        if "open" in vars(base):
            return True
        if "encode" in vars(base) or "decode" in vars(base):
            return False
    return False


def takes_bundles(codec: Codec) -> bool:
    """Return whether `bundle_reader` may stand in for the codec."""
    if type(codec) in (NoCodec, BFloat16Codec):
        return True
    is_built_in = getattr(type(codec), "open", None) is _WholeNumbers.open
    return is_built_in and works_in_pieces(codec) and getattr(codec, "makes_up", False)


def bundle_reader(
    codec: Codec, bundle: Bundle, places: Places, dtype: torch.dtype
) -> Callable[[np.ndarray], Tensor | Joined | Opened]:
    """Return what opens several tensors as one, in any bytes that have them in these places."""
    if isinstance(codec, _WholeNumbers):
        runs = _RowRuns.of(bundle, codec.BITS, np.array(places.starts(bundle)))
        return lambda data: _BundledRows(codec, data, runs, bundle, dtype)
    is_raw = isinstance(codec, NoCodec)

    def read(data: np.ndarray) -> Tensor | Joined | Opened:
        stored = dtype if is_raw else torch.bfloat16
        parts = [torch.frombuffer(data[span], dtype=stored) for span in places.spans(bundle)]
        found = parts[0] if len(parts) == 1 else Joined(parts)
        return found if is_raw else _OpenedHalves(found, dtype)

    return read


def codec_of_uploads(codec: Codec) -> Codec:
    """Return what encodes a learner's uploads, under the run's own codec.

    Only those in 2 bits get the scale of `few_bits.FULL_LENGTH`. In 1 bit it adds too much noise.
    """
    return _LongInt2Codec() if type(codec) is Int2Codec else codec


def codec_of_downloads(codec: Codec) -> Codec:
    """Return what encodes the changes of the global weights, under a codec that `makes_up`.

    A change is written while the outer step makes it, piece by piece, so only `open` can do that.
    In 2 bits or 1 bit it gets the scale of `few_bits.FULL_LENGTH`.
    """
    built_in = [base for base in type(codec).__mro__ if base.__module__ == __name__]
    if works_in_pieces(codec) or not built_in or not hasattr(built_in[0], "name"):
        found = codec
    else:
        found = built_in[0]()
    if type(found) in _LENGTHENING:
        return _LENGTHENING[type(found)]()
    return found


@dataclass(frozen=True, slots=True)
class NoCodec:
    """Codec `none`: raw values in their own dtype; contiguous CPU tensors are not copied."""

    name: ClassVar[str] = "none"
    encodes: ClassVar[Literal["values", "delta"]] = "values"

    def __init_subclass__(cls) -> None:
        # Bytes under the name "none" are read as they are, without asking the run's codec.
        if cls.name == "none" and vars(cls).keys() & {"encode", "decode"}:
            cls.name = cls.__name__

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
        data = memoryview(np.empty(self.num_bytes(tensor.shape, tensor.dtype), np.uint8))
        source = Whole(tensor)
        self.open(data, source.shape, source.dtype).write(source)
        return data

    def decode(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        return computed(self.open(buffer, shape, dtype))


class BFloat16Codec(_Deltas):
    """Codec `bf16`: deltas rounded to nearest even in bfloat16, relative error at most 2^-8.

    Only deltas: rounded values would move Theta by the rounding at every merge.
    """

    name: ClassVar[str] = "bf16"

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        return math.prod(shape) * torch.bfloat16.itemsize

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        return _OpenedHalves(_from_bytes(buffer, shape, torch.bfloat16), dtype)


class _OpenedHalves(Opened):
    def __init__(self, tensor: Tensor | Joined, dtype: torch.dtype) -> None:
        super().__init__(tensor.shape, dtype)
        self._pieces = pieces(tensor)

    def put(self, index: int, out: Tensor) -> None:
        out.copy_(self._pieces[index])

    def writer(self, source: Source, left_out: Tensor | None = None) -> Callable[[int], None]:
        def write(index: int) -> None:
            fill(self._pieces, index, lambda _, out: out.copy_(_piece_of(source, index)))

        return write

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
    LENGTHENS: ClassVar[bool] = False  # whether it has the scale of `few_bits.FULL_LENGTH`

    def num_bytes(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        numel = math.prod(shape)
        return 4 * (math.ceil(numel / ROW) + math.ceil(numel * self.BITS / 32))

    def open(self, buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Opened:
        raw = _checked(buffer, self.num_bytes(shape, dtype), shape, dtype)
        raw = raw if raw.flags.writeable else raw.copy()
        return _Rows(self.BITS, raw, shape, dtype, self.LENGTHENS)


class Int8Codec(_WholeNumbers):
    """Codec `int8`."""

    name: ClassVar[str] = "int8"
    BITS = 8


class Int4Codec(_WholeNumbers):
    """Codec `int4`."""

    name: ClassVar[str] = "int4"
    BITS = 4


class Int2Codec(_WholeNumbers):
    """Codec `int2`: four levels, see `few_bits.py`."""

    name: ClassVar[str] = "int2"
    feedback: ClassVar[float] = 0.5  # so large an error does harm if all of it comes a round late
    BITS = 2


class Int1Codec(Int2Codec):
    """Codec `int1`: the sign of each number, times its row's mean magnitude."""

    name: ClassVar[str] = "int1"
    BITS = 1


class _LongInt2Codec(Int2Codec):
    """Does not shorten what it encodes. Only the scales differ, so any release decodes it."""

    LENGTHENS = True


class _LongInt1Codec(Int1Codec):
    """The same for `int1`."""

    LENGTHENS = True


_LENGTHENING: dict[type, type[Codec]] = {Int2Codec: _LongInt2Codec, Int1Codec: _LongInt1Codec}


class _Rows(Opened):
    """The grids and codes of one tensor, in their bytes."""

    def __init__(
        self,
        bits: int,
        raw: np.ndarray,
        shape: Sequence[int],
        dtype: torch.dtype,
        lengthens: bool = False,
    ) -> None:
        super().__init__(shape, dtype)
        self._lengthens = lengthens
        end = 4 * math.ceil(self.shape.numel() / ROW)
        self._bits, self._grids, self._codes = bits, raw[:end].view(np.uint32), raw[end:]

    @property
    def greatest_magnitudes(self) -> np.ndarray:
        """A bound on the magnitudes in each row."""
        return rounding.greatest_magnitudes(self._bits, self._grids)

    @property
    def rounded(self) -> Rounded | None:
        """See `Source`."""
        if self._bits < 4:
            return None
        full, width = self.shape.numel() // ROW, ROW * self._bits // 8
        return Rounded(self._bits, self._grids[:full], _matrix(self._codes, full, width))

    def writer(self, source: Source, left_out: Tensor | None = None) -> Callable[[int], None]:
        self._codes[-3:] = 0  # they may lie behind the last code
        terms, kept = _terms_of(source), None if left_out is None else _bits_of(left_out)
        mode = self._bits + few_bits.FULL_LENGTH if self._lengthens else self._bits

        def write(index: int) -> None:
            left = _unused() if kept is None else kept[index * PIECE :]
            for kernels, rows in self._rows(index, *terms(index), left):
                kernels.round_rows(mode, *rows)

        return write

    def put(self, index: int, out: Tensor) -> None:
        narrow = out.float()  # `out` itself, if that is float32
        for kernels, (grids, codes, rows) in self._rows(index, narrow.numpy()):
            kernels.add_rows(self._bits, grids, codes, _matrix(_ZEROS, 1, rows.shape[1]), rows)
        if narrow is not out:
            out.copy_(narrow)

    def add(self, index: int, base: Tensor, out: Tensor) -> None:
        for kernels, rows in self._rows(index, base.numpy(), out.numpy()):
            kernels.add_rows(self._bits, *rows)

    def is_finite(self) -> bool:
        return are_finite(self._grids)

    def _rows(self, index: int, *numbers: np.ndarray) -> Iterator[tuple[Rounding, list]]:
        """Grids, codes and `numbers` of a piece as matrices: its full rows, then a short one."""
        numel, kind = self.shape.numel(), few_bits if self._bits < 4 else rounding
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
                yield kind.for_full_rows(numel >= PIECE) if width == ROW else kind.PLAIN, rows


class _RowRuns(NamedTuple):
    """For `copy_runs`: from a bundle's bytes to the grids and the codes of its rows, and back."""

    grids: np.ndarray
    codes: np.ndarray
    grids_back: np.ndarray
    codes_back: np.ndarray

    @classmethod
    def of(cls, bundle: Bundle, bits: int, starts: np.ndarray) -> _RowRuns:
        """Return the runs of tensors whose bytes begin at `starts`."""
        first, of_grids = bundle.first_rows[:-1], 4 * np.diff(bundle.first_rows)
        of_codes = 4 * -(-np.array(bundle.sizes) * bits // 32)
        grids = np.stack([starts, 4 * first, of_grids], 1)
        codes = np.stack([starts + of_grids, first * ROW * bits // 8, of_codes], 1)
        return cls(grids, codes, grids.take([1, 0, 2], 1), codes.take([1, 0, 2], 1))


class _BundledRows(Opened):
    """The grids and codes of a bundle's tensors, which are brought into its rows for each use."""

    def __init__(
        self,
        codec: _WholeNumbers,
        data: np.ndarray,
        runs: _RowRuns,
        bundle: Bundle,
        dtype: torch.dtype,
    ) -> None:
        super().__init__(bundle.shape, dtype)
        self._bits, self._data, self._runs, self._bundle = codec.BITS, data, runs, bundle
        self._mode = codec.BITS + few_bits.FULL_LENGTH * codec.LENGTHENS
        self._kernels = (few_bits if codec.BITS < 4 else rounding).for_full_rows(False)

    @property
    def greatest_magnitudes(self) -> np.ndarray:
        """A bound on the magnitudes in each row."""
        return rounding.greatest_magnitudes(self._bits, self._grids())

    @property
    def rounded(self) -> Rounded | None:
        """See `Source`."""
        return None if self._bits < 4 else Rounded(self._bits, self._grids(), self._codes())

    def writer(self, source: Source, left_out: Tensor | None = None) -> Callable[[int], None]:
        terms = _terms_of(source)

        def write(index: int) -> None:
            numbers = list(map(self._bundle.to_rows, terms(index), "abc"))
            kept = _unused() if left_out is None else _bits_of(left_out)
            left = self._bundle.rows_for(kept, "left")
            grids, codes = np.empty(len(left), np.uint32), self._room_for_codes()
            self._kernels.round_rows(self._mode, grids, codes, *numbers, left)
            self._clear_ends(codes)
            for rows, width, used in self._other_widths():
                made = grids[rows], codes[rows, :used], left[rows, :width]
                short = (term[rows, :width] for term in numbers)
                few_bits.PLAIN.round_rows(self._mode, *made[:2], *short, made[2])
                codes[rows] = 0
                grids[rows], codes[rows, :used], left[rows, :width] = made
            copy_runs(grids, self._data, self._runs.grids_back)
            copy_runs(codes, self._data, self._runs.codes_back)
            if left_out is not None:
                self._bundle.from_rows(left, kept)

        return write

    def put(self, index: int, out: Tensor) -> None:
        is_narrow = out.dtype == torch.float32
        narrow = out if is_narrow else scratch("decoded", 1, len(out))[0]
        self._decode(_matrix(_ZEROS, 1, ROW), narrow.numpy())
        if not is_narrow:
            out.copy_(narrow)

    def add(self, index: int, base: Tensor, out: Tensor) -> None:
        self._decode(self._bundle.to_rows(base.numpy(), "a"), out.numpy())

    def is_finite(self) -> bool:
        return are_finite(self._grids())

    def _decode(self, base: np.ndarray, out: np.ndarray) -> None:
        numbers, grids, codes = self._bundle.rows_for(out, "b"), self._grids(), self._codes()
        self._kernels.add_rows(self._bits, grids, codes, base, numbers)
        for rows, width, used in self._other_widths():
            short = np.empty((len(rows), width), np.float32)
            given = grids[rows], codes[rows, :used], base[rows % len(base), :width]
            few_bits.PLAIN.add_rows(self._bits, *given, short)
            numbers[rows, :width] = short
        self._bundle.from_rows(numbers, out)

    def _other_widths(self) -> Iterator[tuple[np.ndarray, int, int]]:
        """Below 4 bits, added zeros would change a short row. So this yields the short rows of each
        width, with that width and the bytes of their codes."""
        widths = self._bundle.widths
        for width in np.unique(widths[widths < ROW]).tolist() if self._bits < 4 else ():
            yield np.flatnonzero(widths == width), width, math.ceil(width * self._bits / 8)

    def _clear_ends(self, codes: np.ndarray) -> None:
        """Put zeros behind each tensor's last code, up to a multiple of 4 bytes."""
        if not self._bundle.has_full_rows:
            words, used = np.divmod(self._bundle.widths * self._bits, 32)
            rows = np.flatnonzero(used)
            codes.view(np.uint32)[rows, words[rows]] &= ((1 << used[rows]) - 1).astype(np.uint32)

    def _room_for_codes(self) -> np.ndarray:
        return np.empty((len(self._bundle.widths), ROW * self._bits // 8), np.uint8)

    def _grids(self) -> np.ndarray:
        grids = np.empty(len(self._bundle.widths), np.uint32)
        copy_runs(self._data, grids, self._runs.grids)
        return grids

    def _codes(self) -> np.ndarray:
        codes = self._room_for_codes()
        copy_runs(self._data, codes, self._runs.codes)
        return codes


def _matrix(flat: np.ndarray, rows: int, width: int) -> np.ndarray:
    return flat[: rows * width].reshape(rows, width)


def _piece_of(source: Source, index: int) -> Tensor:
    (piece,) = scratch("piece", 1, min(PIECE, source.shape.numel() - index * PIECE), source.dtype)
    source.put(index, piece)
    return piece


def _terms_of(source: Source) -> Callable[[int], tuple[np.ndarray, ...]]:
    """A piece as the a − b + c of `round_rows`. Where it is that already, nothing is copied."""
    nothing = _ZEROS.view(np.uint16)
    if isinstance(source, Difference):
        weights, more = set(source.dtypes[:2]), set(source.dtypes[2:])
        if weights in _WEIGHTS and more <= {torch.bfloat16}:
            return lambda i: (*map(_numbers_of, source.terms(i)), nothing)[:3]
    return lambda i: (_piece_of(source, i).float().numpy(), _ZEROS, nothing)


def _unused() -> np.ndarray:
    """Room for what is left out of a piece, where nobody keeps that."""
    return _bits_of(scratch("left out", 1, PIECE, torch.bfloat16))


def _numbers_of(term: Tensor) -> np.ndarray:
    return _bits_of(term) if term.itemsize == 2 else term.numpy()


def _bits_of(halves: Tensor) -> np.ndarray:
    return halves.view(-1).view(torch.uint16).numpy()


def _require_little_endian() -> None:
    if sys.byteorder != "little":
        raise RuntimeError("tensors travel little-endian; this machine is big-endian.")


def _to_bytes(tensor: Tensor) -> memoryview:
    _require_little_endian()
    flat = tensor.detach().cpu().contiguous().reshape(-1)
    return memoryview(flat.view(torch.uint8).numpy())


def _checked(buffer: Bytes, expected: int, shape: Sequence[int], dtype: torch.dtype) -> np.ndarray:
    _require_little_endian()
    raw = np.frombuffer(buffer, dtype=np.uint8)
    if raw.size != expected:
        raise ValueError(
            f"buffer holds {raw.size} bytes; shape {tuple(shape)} of {dtype} takes "
            f"exactly {expected}. The message is truncated or belongs to another layout."
        )
    return raw


def _from_bytes(buffer: Bytes, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    source = _checked(buffer, math.prod(shape) * dtype.itemsize, shape, dtype)
    if source.size and source.flags.writeable:
        return torch.frombuffer(buffer, dtype=dtype).view(tuple(shape))
    tensor = torch.empty(tuple(shape), dtype=dtype)
    tensor.view(-1).view(torch.uint8).numpy()[:] = source
    return tensor
