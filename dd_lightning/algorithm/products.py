"""The matrix products of whitening, in float32, bfloat16 or 8-bit integers.

Whitening needs two large products of a strip X: the Gram matrix X·Xᵀ, and T·X for a symmetric
transform T. The work is split into blocks by the shapes alone, so any number of threads gives the
same bits.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm.sums import large_empty

BLOCK = 256  # rows or columns of one thread's share of the work
CACHED = 1 << 16  # elements that stay in a core's cache between several operations
LEAST_INT8_ROWS = 256  # in a narrower strip, rounding would cost what the products save
MOST_INT8_COLUMNS = 1 << 16  # a sum of so many products of bytes still fits into 32 bits
OUTLIERS = 32  # columns that stay in float32, since they would coarsen every row's scale

Map = Callable[..., Iterable[Any]]


def has_int8_products() -> bool:
    """Return whether torch multiplies 8-bit integers in hardware, for which it needs AVX-512 VNNI.

    Without those instructions it is far slower than in float32.
    """
    if not torch.backends.mkldnn.is_available():
        return False
    if hasattr(torch.cpu, "get_capabilities"):
        return bool(torch.cpu.get_capabilities().get("avx512_vnni"))
    return torch.cpu._is_vnni_supported()  # older versions of torch


def blocks(size: int) -> list[slice]:
    return [slice(start, start + BLOCK) for start in range(0, size, BLOCK)]


def empty_square(strip: Tensor) -> Tensor:
    """Return memory for X·Xᵀ."""
    shape = torch.Size([*strip.shape[:-1], strip.shape[-2]])
    return large_empty(shape.numel(), strip.dtype).view(shape)


class Products:
    """The products of a strip, or of a batch of strips with at most `BLOCK` rows each.

    Args:
        each: runs a function for each block.
        bf16: compute T·X in bfloat16. X·Xᵀ stays in float32, because its rounding errors would
            exceed the damping.
    """

    def __init__(self, strip: Tensor, each: Map, bf16: bool = False) -> None:
        self.strip = strip
        self.each = each
        self._dtype = torch.bfloat16 if bf16 else strip.dtype

    def gram(self) -> Tensor:
        """Return a matrix whose lower blocks are those of X·Xᵀ."""
        gram = empty_square(self.strip)

        def multiply(block: slice) -> None:
            gram[..., block.start :, block] = self._gram_below(block)

        list(self.each(multiply, blocks(gram.shape[-1])))
        return gram

    def _gram_below(self, block: slice) -> Tensor:
        return self.strip[..., block.start :, :] @ self.strip[..., block, :].mT

    def apply(self, transform: Tensor) -> None:
        """Replace X by T·X. The transform may be overwritten."""
        transform = transform.to(self._dtype)

        def multiply(columns: Tensor) -> None:
            given = columns.to(self._dtype)
            is_transposed = columns.stride(-2) == 1  # a copy in another order would be slow
            columns.copy_((given.mT @ transform).mT if is_transposed else transform @ given)

        list(self.each(multiply, self.strip.split(2 * BLOCK, dim=-1)))

    def times(self, left: Tensor, right: Tensor) -> Tensor:
        """Return a product of two blocks in full precision."""
        return left @ right

    def subtract(self, target: Tensor, left: Tensor, right: Tensor) -> None:
        """Subtract such a product from the target."""
        target.addmm_(left, right, alpha=-1)


class Int8Products(Products):
    """Rounds each row of a float32 strip to 8 bits, and multiplies those integers exactly.

    So X·Xᵀ stays positive semidefinite, which it would not in bfloat16. T's diagonal and the
    columns with the largest elements keep float32. torch has public operators neither for these
    products nor for oneDNN's float32 ones, which are twice as fast as its own on AMD's AVX-512.
    """

    def __init__(self, strip: Tensor, each: Map) -> None:
        super().__init__(strip, each)
        peaks = _peaks(strip.T, each)
        self._largest = peaks.topk(min(OUTLIERS, len(peaks))).indices
        self._outliers = strip[:, self._largest]
        strip[:, self._largest] = 0
        self._codes, self._scale = _in_8_bits(strip, each)
        strip[:, self._largest] = self._outliers

    def _gram_below(self, block: slice) -> Tensor:
        below = slice(block.start, None)
        found = torch._int_mm(self._codes[below], self._codes[block].T).float()
        found.mul_(self._scale[below]).mul_(self._scale[block].T)
        return found.addmm_(self._outliers[below], self._outliers[block].T)

    def apply(self, transform: Tensor) -> None:
        outliers = transform @ self._outliers
        diagonal = transform.diagonal().clone()[:, None]
        transform.diagonal().zero_()
        rest, scale = _in_8_bits(transform.mul_(self._scale.T), self.each)

        def multiply(columns: Tensor, codes: Tensor) -> None:
            is_transposed = columns.stride(0) == 1
            sums = torch._int_mm(codes.T, rest.T).T if is_transposed else torch._int_mm(rest, codes)
            for part, own, kept, factor in _in_pieces(columns, sums, diagonal, scale):
                part.mul_(kept).addcmul_(own.float(), factor)

        list(self.each(multiply, self.strip.split(2 * BLOCK, 1), self._codes.split(2 * BLOCK, 1)))
        self.strip[:, self._largest] = outliers

    def times(self, left: Tensor, right: Tensor) -> Tensor:
        # oneDNN is very slow unless both are dense.
        weight = right.T.contiguous() if right.stride(0) == 1 else right.contiguous().T
        linear = torch.ops.mkldnn._linear_pointwise
        found: Tensor = linear(left.contiguous(), weight, None, "none", [], "")
        return found

    def subtract(self, target: Tensor, left: Tensor, right: Tensor) -> None:
        target.sub_(self.times(left, right))


def products_of(strip: Tensor, each: Map, bf16: bool, int8_rows: int) -> Products:
    """Return the fastest products for this strip among those that are allowed."""
    rows, columns = strip.shape[-2:]
    suits_int8 = 0 < int8_rows <= rows and columns <= MOST_INT8_COLUMNS
    if suits_int8 and strip.ndim == 2 and strip.dtype == torch.float32:
        return Int8Products(strip, each)
    return Products(strip, each, bf16)


def _in_pieces(matrix: Tensor, *others: Tensor, size: int = CACHED) -> list[tuple[Tensor, ...]]:
    """Cut a matrix in the order of its memory, and with it others that broadcast to its shape."""
    dim = int(matrix.stride(0) == 1)
    lines = max(1, size // matrix.shape[1 - dim])
    whole = (matrix, *(other.expand_as(matrix) for other in others))
    return list(zip(*(tensor.split(lines, dim) for tensor in whole), strict=True))


def _peaks(matrix: Tensor, each: Map) -> Tensor:
    """Return the largest magnitude in each row."""

    def peaks(piece: tuple[Tensor, ...]) -> Tensor:
        return torch.maximum(piece[0].amax(1), -piece[0].amin(1))

    found = list(each(peaks, _in_pieces(matrix, size=4 * CACHED)))
    return functools.reduce(torch.maximum, found) if matrix.stride(0) == 1 else torch.cat(found)


def _in_8_bits(matrix: Tensor, each: Map) -> tuple[Tensor, Tensor]:
    """Return integers from -127 to 127, and for each row the number that 1 stands for."""
    scale = _peaks(matrix, each).div_(127).clamp_(min=1e-30)[:, None]
    codes = torch.empty_like(matrix, dtype=torch.int8)

    def encode(piece: tuple[Tensor, ...]) -> None:
        values, out, factor = piece
        out.copy_((values * factor).round_())

    list(each(encode, _in_pieces(matrix, codes, 1 / scale)))
    return codes, scale
