"""Large tensors in pieces that fit the processor's cache: inner products, sums, differences.

Whatever their number, tensors are read once for all products and once for a sum, and nothing of
their size is held in between. The order of summation follows from the tensors' sizes alone, so
results are the same to the last bit with any number of threads.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
import torch
from torch import Tensor

from dd_lightning.algorithm.rounding import ROW, multiply_rows, sum_rows

PIECE = 1 << 18  # elements: of eight learners they take 8 MiB in float32
BLOCK = 1 << 10  # elements that are summed in float32
SMALL = 1 << 15  # elements of a tensor that is worked on in float64
SPAN = 4  # pieces that one thread works on at a time
SAFE = (1e-24, 1e24)  # squares of lengths that float32 has not spoilt
LARGE_BYTES = 4 << 20  # two huge pages
_spare: deque[np.ndarray] = deque(maxlen=3)  # large memory that nobody uses
_Result = TypeVar("_Result")


def pieces(tensor: Tensor) -> tuple[Tensor, ...]:
    """Views of `PIECE` elements each, in row order; the last one may be shorter."""
    return tensor.detach().reshape(-1).split(PIECE)


def large_empty(numel: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """`torch.empty`; of much memory, some that nobody uses any more, if there is such.

    The first touch of memory costs more than what is computed with it.
    """
    num_bytes = numel * dtype.itemsize
    if num_bytes < LARGE_BYTES:
        return torch.empty(numel, dtype=dtype)
    block = _take_spare(num_bytes)
    if block is None:
        block = np.empty(num_bytes, np.uint8)  # in huge pages, where the system has them
    used = block[:num_bytes]  # lives as long as any tensor in it
    weakref.finalize(used, _spare.append, block).atexit = False
    return torch.from_numpy(used).view(dtype)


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


class Rounded(NamedTuple):
    """The full rows of a tensor, as `rounding.py` makes them."""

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

    def __init__(self, tensor: Tensor) -> None:
        self.shape, self.dtype = tensor.shape, compute_dtype(tensor)
        self._pieces = pieces(tensor)

    def put(self, index: int, out: Tensor) -> None:
        out.copy_(self._pieces[index])


def as_source(tensor: Tensor | Source) -> Source:
    """A tensor as one that is computed piece by piece."""
    return Whole(tensor) if isinstance(tensor, Tensor) else tensor


class Difference:
    """One tensor minus another of its shape; and `more` added, where it is given."""

    def __init__(self, tensor: Tensor, other: Tensor, more: Tensor | None = None) -> None:
        self.shape, self.dtype = tensor.shape, compute_dtype(tensor, other)
        given = (tensor, other) if more is None else (tensor, other, more)
        self.terms = [term.detach().contiguous().view(-1) for term in given]

    def put(self, index: int, out: Tensor) -> None:
        piece, other, *more = (term[index * PIECE : (index + 1) * PIECE] for term in self.terms)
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
    numel = sources[0].shape.numel()
    dtype = _work_dtype(sources, exact)

    def multiply(first: int, last: int) -> Tensor:
        if stacked := _stacked(sources, first, last):
            return torch.from_numpy(multiply_rows(*stacked))
        rows = torch.empty(len(sources), min(PIECE, numel), dtype=dtype)
        total = torch.zeros(len(sources), len(sources), dtype=torch.float64)
        for index in range(first, last):
            piece = _fill(rows, sources, index, numel)
            total += _products_of(piece)
        return total

    found = torch.zeros(len(sources), len(sources), dtype=torch.float64)
    for part in _in_spans(numel, multiply, threads):
        found += part
    if dtype == torch.float32 and not all(SAFE[0] < x < SAFE[1] for x in found.diag().tolist()):
        return products(sources, threads, exact=True)
    return found


def weighted_sum(
    sources: Sequence[Source], factors: Sequence[float], out: Tensor, threads: int = 1
) -> None:
    """Write sum(factor * tensor) into `out`, which is contiguous and of the tensors' shape."""
    numel = sources[0].shape.numel()
    flat = out.view(-1)
    dtype = _work_dtype(sources)
    weights = torch.tensor(factors, dtype=dtype)

    def add(first: int, last: int) -> None:
        if out.dtype == torch.float32 and (stacked := _stacked(sources, first, last)):
            span = flat.numpy()[first * PIECE : last * PIECE].reshape(-1, ROW)
            sum_rows(*stacked, np.array(factors, np.float64), span)
            return
        rows = torch.empty(len(sources), min(PIECE, numel), dtype=dtype)
        for index in range(first, last):
            piece = _fill(rows, sources, index, numel)
            # one source: exactly that, were it infinite
            total = piece[0] if factors == [1.0] else torch.mv(piece.t(), weights)
            flat[index * PIECE : (index + 1) * PIECE].copy_(total)

    _in_spans(numel, add, threads)


def _stacked(sources: Sequence[Source], first: int, last: int) -> Rounded | None:
    """These pieces of all sources, if they are full rows of large tensors, rounded alike."""
    numel = sources[0].shape.numel()
    if numel < PIECE or min(numel, last * PIECE) % ROW:
        return None
    each = [getattr(source, "rounded", None) for source in sources]
    if not all(each) or len({one.bits for one in each}) > 1:
        return None
    rows = slice(first * PIECE // ROW, last * PIECE // ROW)
    grids = np.stack([one.grids[rows] for one in each])
    return Rounded(each[0].bits, grids, np.stack([one.codes[rows] for one in each]))


def _work_dtype(sources: Sequence[Source], exact: bool = False) -> torch.dtype:
    is_small = sources[0].shape.numel() <= SMALL
    return torch.float64 if exact or is_small else compute_dtype(*sources)


def _products_of(piece: Tensor) -> Tensor:
    """In float32 for blocks so short that rounding does not add up; the rest in float64."""
    if piece.dtype == torch.float64 or piece.shape[1] % BLOCK:
        wide = piece.to(torch.float64)
        return torch.mm(wide, wide.t())
    blocks = piece.view(len(piece), -1, BLOCK).transpose(0, 1)
    return torch.bmm(blocks, blocks.transpose(1, 2)).sum(0, dtype=torch.float64)


def _fill(rows: Tensor, sources: Sequence[Source], index: int, numel: int) -> Tensor:
    piece = rows[:, : min(PIECE, numel - index * PIECE)]
    for row, source in zip(piece, sources, strict=True):
        source.put(index, row)
    return piece


def _in_spans(numel: int, work: Callable[[int, int], _Result], threads: int) -> Sequence[_Result]:
    """Results of `work(first, last)` for all pieces, a span at a time, in order."""
    count = -(-numel // PIECE)
    spans = [(first, min(first + SPAN, count)) for first in range(0, count, SPAN)]
    if threads == 1 or len(spans) < 2:
        return [work(*span) for span in spans]
    with ThreadPoolExecutor(min(threads, len(spans))) as pool:
        return list(pool.map(lambda span: work(*span), spans))
