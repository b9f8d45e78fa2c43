"""Large tensors in pieces that fit the processor's cache: inner products, sums, differences.

Whatever their number, tensors are read once for all products and once for a sum, and nothing of
their size is held in between. The order of summation follows from the tensors' sizes alone, so
results are the same to the last bit with any number of threads.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.rounding import ROW, multiply_rows, sum_rows

PIECE = 1 << 18  # elements: of eight learners they take 8 MiB in float32
BLOCK = 1 << 10  # elements that are summed in float32
SMALL = 1 << 15  # elements of a tensor that is worked on in float64
SAFE = (1e-24, 1e24)  # squares of lengths that float32 has not spoilt
HUGE_PAGE = 2 << 20
LARGE_BYTES = 2 * HUGE_PAGE
_spare: deque[np.ndarray] = deque(maxlen=3)  # large memory that nobody uses
MADV_WIPEONFORK = 18  # Linux's; Python's mmap has no name for it
_kept_from_forks = threading.Event()
_of_thread = threading.local()


class Joined:
    """Flat tensors that stand for their concatenation, which is one piece at most.

    They are copied together only when that piece is read.
    """

    def __init__(self, runs: list[Tensor]) -> None:
        self.runs = runs
        self._sizes = list(map(Tensor.numel, runs))
        self.shape = torch.Size([sum(self._sizes)])
        self.dtype = functools.reduce(torch.promote_types, {run.dtype for run in runs})

    def __getitem__(self, index: int) -> Tensor:
        if index:
            raise IndexError(index)
        return torch.cat(self.runs)

    def __setitem__(self, index: int, piece: Tensor) -> None:
        torch._foreach_copy_(self.runs, piece.split(self._sizes))


def pieces(tensor: Tensor | Joined) -> tuple[Tensor, ...] | Joined:
    """Views of `PIECE` elements each, in row order; the last one may be shorter."""
    if isinstance(tensor, Joined):
        return tensor
    flat = tensor.detach().reshape(-1)
    return flat.split(PIECE) if flat.numel() > PIECE else (flat,)


def fill(parts: tuple[Tensor, ...] | Joined, index: int, put: Callable[[int, Tensor], Any]) -> None:
    """Let `put` write one of a tensor's `pieces`."""
    if isinstance(parts, Joined):
        put(index, piece := torch.empty(parts.shape, dtype=parts.dtype))
        parts[index] = piece
    else:
        put(index, parts[index])


def as_tensor(tensor: Tensor | Joined | Source) -> Tensor:
    """Return a tensor as it is, and anything else as a new one."""
    if isinstance(tensor, Joined):
        return tensor[0]
    return tensor if isinstance(tensor, Tensor) else computed(tensor)


def large_empty(numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """`torch.empty`; of much memory, some that nobody uses any more, if there is such.

    The first touch of memory costs more than what is computed with it.
    """
    num_bytes = numel * dtype.itemsize
    if num_bytes < LARGE_BYTES:
        return torch.empty(numel, dtype=dtype)
    block = _take_spare(num_bytes)
    if block is None:
        block = _new_block(num_bytes)
    used = block[:num_bytes]  # lives as long as any tensor in it
    weakref.finalize(used, _spare.append, block).atexit = False
    return torch.from_numpy(used).view(dtype)


def keep_from_forks() -> None:
    """From now on, a forked child gets zeros in place of new blocks of `large_empty`.

    Otherwise a child keeps the old pages of every block that its parent writes or frees. The blocks
    stay mapped in the child, which may therefore reuse and free them.
    """
    if sys.platform == "linux":
        _kept_from_forks.set()


def _new_block(num_bytes: int) -> np.ndarray:
    """Return new memory, in huge pages where the system has them."""
    if not _kept_from_forks.is_set():
        return np.empty(num_bytes, np.uint8)
    pages = -(-num_bytes // HUGE_PAGE)  # Linux aligns a mapping of whole huge pages
    memory = mmap.mmap(-1, pages * HUGE_PAGE, flags=mmap.MAP_PRIVATE)
    for advice in (mmap.MADV_HUGEPAGE, MADV_WIPEONFORK):
        with contextlib.suppress(OSError):  # a kernel without it only takes more time or memory
            memory.madvise(advice)
    return np.frombuffer(memory, np.uint8, num_bytes)


def _take_spare(num_bytes: int) -> np.ndarray | None:
    for _ in range(len(_spare)):
        try:
            block = _spare.popleft()
        except IndexError:  # another thread was faster
            return None
        if num_bytes <= block.nbytes <= 1.25 * num_bytes:
            return block
        _spare.append(block)
    return None


def scratch(use: str, rows: int, numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """A matrix to compute in. It is the same memory whenever this thread asks for that `use`."""
    held = vars(_of_thread)
    if (use, dtype) not in held or held[use, dtype].numel() < rows * numel:
        with torch.inference_mode(False):
            held[use, dtype] = torch.empty(rows * numel, dtype=dtype)
    return held[use, dtype].as_strided((rows, numel), (numel, 1))


def each_piece[Result](
    numel: int, work: Callable[[int], Result], threads: int = 1
) -> Iterator[Result]:
    """Results of `work(index)` for the pieces of a tensor, in order, as soon as they are done."""
    return in_threads(work, range(-(-numel // PIECE)), threads)


def in_threads[Item, Result](
    work: Callable[[Item], Result], items: Sequence[Item], threads: int
) -> Iterator[Result]:
    """Yield the results of `work` for the items in order, computed by so many threads."""
    if threads == 1 or len(items) < 2:
        yield from map(work, items)
        return
    with ThreadPoolExecutor(min(threads, len(items))) as pool:
        yield from pool.map(work, items)


class Rounded(NamedTuple):
    """The full rows of a tensor, or all rows of a bundle, as `rounding.py` makes them."""

    bits: int
    grids: np.ndarray
    codes: np.ndarray


class Source(Protocol):
    """A tensor that is computed piece by piece.

    It may have an attribute `rounded`, a `Rounded`. Large tensors that all do are not decoded.
    """

    shape: torch.Size
    dtype: torch.dtype  # float32, or float64 where an input is

    def put(self, index: int, out: Tensor) -> None:
        """Write elements PIECE · index and following into `out`."""
        ...


class Whole:
    """A tensor as it is."""

    def __init__(self, tensor: Tensor | Joined) -> None:
        self.shape, self.dtype = tensor.shape, compute_dtype(tensor)
        self._pieces = pieces(tensor)

    def put(self, index: int, out: Tensor) -> None:
        out.copy_(self._pieces[index])


def as_source(tensor: Tensor | Joined | Source) -> Source:
    """A tensor as one that is computed piece by piece."""
    return Whole(tensor) if isinstance(tensor, Tensor | Joined) else tensor


class Difference:
    """One tensor minus another of its shape; and `more` added, where it is given."""

    def __init__(
        self, tensor: Tensor | Joined, other: Tensor | Joined, more: Tensor | Joined | None = None
    ) -> None:
        self.shape, self.dtype = tensor.shape, compute_dtype(tensor, other)
        given = (tensor, other) if more is None else (tensor, other, more)
        self.dtypes = [term.dtype for term in given]
        self._terms = list(map(pieces, given))

    def terms(self, index: int) -> list[Tensor]:
        """This piece of each of the tensors."""
        return [term[index].contiguous() for term in self._terms]

    def put(self, index: int, out: Tensor) -> None:
        piece, other, *more = self.terms(index)
        if piece.dtype == out.dtype:
            torch.sub(piece, other, out=out)
        else:
            out.copy_(piece).sub_(other)  # not in 16 bits
        if more:
            out.add_(*more)


def compute_dtype(*tensors: Any) -> torch.dtype:
    """Return float64 if any of the tensors (or sources) is float64, else float32."""
    is_double = any(tensor.dtype == torch.float64 for tensor in tensors)
    return torch.float64 if is_double else torch.float32


def products(sources: Sequence[Source], threads: int = 1, *, exact: bool = False) -> Tensor:
    """Return the matrix of inner products of tensors of one shape, in float64.

    Args:
        exact: multiply in float64. Otherwise large float32 tensors are multiplied in float32, with
            errors below 1e-6 of the product of the lengths.
    """
    dtype = torch.float64 if exact else _work_dtype(sources, sources[0].shape.numel())

    def multiply(index: int) -> Tensor:
        if rounded := _stacked(sources, index):
            widths = np.full(rounded.grids.shape[1], ROW)
            return torch.from_numpy(multiply_rows(*rounded, widths, 0 * widths)[0])
        return _products_of(_rows_of(sources, index, dtype))

    found = torch.zeros(len(sources), len(sources), dtype=torch.float64)
    for part in each_piece(sources[0].shape.numel(), multiply, threads):
        found += part
    if dtype == torch.float32 and not all(SAFE[0] < x < SAFE[1] for x in found.diag().tolist()):
        return products(sources, threads, exact=True)
    return found


class WeightedSum:
    """sum(factor · tensor), of tensors of one shape.

    Args:
        numel: of a bundle's tensors, where the sources are bundles. It decides the precision.
    """

    def __init__(
        self, sources: Sequence[Source], factors: Sequence[float], numel: int | None = None
    ) -> None:
        self.shape, self.dtype = sources[0].shape, compute_dtype(*sources)
        self._sources, self._factors = sources, np.array(factors, np.float64)
        self._numel = numel or self.shape.numel()

    def put(self, index: int, out: Tensor) -> None:
        is_large = self._numel >= PIECE and out.dtype == torch.float32
        if is_large and (rounded := _stacked(self._sources, index)):
            sum_rows(*rounded, self._factors.astype(np.float32), out.numpy().reshape(-1, ROW))
            return
        rows = _rows_of(self._sources, index, _work_dtype(self._sources, self._numel))
        factors = torch.from_numpy(self._factors).to(rows.dtype)
        if self._factors.tolist() == [1.0]:  # exactly that one, were it infinite
            out.copy_(rows[0])
        elif rows.dtype == out.dtype:
            torch.mv(rows.t(), factors, out=out)
        else:
            out.copy_(torch.mv(rows.t(), factors))


class Scaled:
    """A tensor times a factor."""

    def __init__(self, source: Source, factor: float) -> None:
        self.shape, self.dtype = source.shape, source.dtype
        self._source, self._factor = source, factor

    def put(self, index: int, out: Tensor) -> None:
        self._source.put(index, out)
        out.mul_(self._factor)


def computed(source: Source, threads: int = 1, dtype: torch.dtype | None = None) -> Tensor:
    """All of it, as a new tensor."""
    found = large_empty(source.shape.numel(), dtype or source.dtype)
    outs = pieces(found)
    for _ in each_piece(len(found), lambda index: source.put(index, outs[index]), threads):
        pass
    return found.view(source.shape)


def _stacked(sources: Sequence[Source], index: int) -> Rounded | None:
    """This piece of all sources, if it is full rows of large tensors that are rounded alike."""
    numel = sources[0].shape.numel()
    if numel < PIECE or min(numel, (index + 1) * PIECE) % ROW:
        return None
    return stacked(sources, slice(index * PIECE // ROW, (index + 1) * PIECE // ROW))


def stacked(sources: Sequence[Source], rows: slice = slice(None)) -> Rounded | None:
    """These rows of all sources, if they are rounded alike."""
    each = [getattr(source, "rounded", None) for source in sources]
    if not all(each) or len({one.bits for one in each}) > 1:
        return None
    grids = np.array([one.grids[rows] for one in each])
    return Rounded(each[0].bits, grids, np.array([one.codes[rows] for one in each]))


def _work_dtype(sources: Sequence[Source], numel: int) -> torch.dtype:
    return torch.float64 if numel <= SMALL else compute_dtype(*sources)


def _products_of(piece: Tensor) -> Tensor:
    """In float32 for blocks so short that rounding does not add up; the rest in float64."""
    if piece.dtype == torch.float64 or piece.shape[1] % BLOCK:
        wide = piece.to(torch.float64)
        return torch.mm(wide, wide.t())
    blocks = piece.view(len(piece), -1, BLOCK).transpose(0, 1)
    return torch.bmm(blocks, blocks.transpose(1, 2)).sum(0, dtype=torch.float64)


def _rows_of(sources: Sequence[Source], index: int, dtype: torch.dtype) -> Tensor:
    """This piece of all sources, until the next call in this thread."""
    numel = min(PIECE, sources[0].shape.numel() - index * PIECE)
    rows = scratch("rows", len(sources), numel, dtype)
    for row, source in zip(rows, sources, strict=True):
        source.put(index, row)
    return rows
