"""Whitens updates of matrices: strong directions shrink, and weak ones grow.

For X with no more rows than columns, the result is a·X + b·(I + X·Xᵀ/λ)⁻¹·X. That has the form of
one step of the QDWH iteration toward the polar factor (Nakatsukasa, Bai and Gygi, 2010). With m
rows it takes 3·m to 4·m operations an element, where five Newton-Schulz steps take 20·m to 30·m.

The work is split into blocks by the shapes alone, so any number of threads gives the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm.sums import SAFE, large_empty

TILE = 4096  # most rows that are whitened together
DAMPING = 0.5  # √λ, in root-mean-square singular values
MOST_GAIN = 6.0  # b; updates of full rank need 4 to 5
MOST_STRETCH = 2.0  # limit of the factor that restores the shared progress
BLOCK = 256  # rows or columns of one thread's share of the work
LEAST_FOR_THREADS = 1 << 18  # elements

Map = Callable[..., Iterable[Any]]


def whiten(
    matrices: Sequence[Tensor],
    tile: int = TILE,
    threads: int = 1,
    *,
    shared: Sequence[float] | None = None,
    bf16: bool = False,
) -> list[float]:
    """Whiten each matrix in place, and return the squares of their new lengths.

    A strip that is being worked on needs at most twice its memory in addition.

    Args:
        tile: a matrix whose shorter side is longer than this is whitened in strips.
        shared: a number from 0 to 1 for each matrix. At 0, the default, the result has the length
            of the update. At 1 it is stretched until it goes as far along the update as the
            update itself.
        bf16: compute the largest product in bfloat16. X·Xᵀ and its inverse stay in float32,
            because their rounding errors would exceed λ.
    """
    shares = shared or [0.0] * len(matrices)
    tiles = [
        (index, part) for index, matrix in enumerate(matrices) for part in _tiles(matrix, tile)
    ]

    def run(each_tile: Map, each_block: Map) -> list[float]:
        squares = [0.0] * len(matrices)
        done = each_tile(
            lambda numbered_tile: _whiten(
                numbered_tile[1], shares[numbered_tile[0]], bf16, each_block
            ),
            tiles,
        )
        for (index, _), square in zip(tiles, done, strict=True):
            squares[index] += square
        return squares

    if threads == 1 or all(part.numel() < LEAST_FOR_THREADS for _, part in tiles):
        return run(map, map)
    # Several tiles share the workers, which would otherwise idle while one tile is factorized.
    with ThreadPoolExecutor(threads) as workers, ThreadPoolExecutor(threads) as leaders:
        return run(leaders.map, workers.map)


def has_bf16_products() -> bool:
    """Return whether this CPU multiplies bfloat16 in hardware. Emulation is far slower than
    float32. Processors with AMX have the AVX-512 instructions too."""
    if not torch.backends.mkldnn.is_available():
        return False
    if hasattr(torch.cpu, "get_capabilities"):
        return bool(torch.cpu.get_capabilities().get("avx512_bf16"))
    return torch.cpu._is_avx512_bf16_supported()  # older versions of torch


def operations(rows: int, columns: int, tile: int = TILE) -> float:
    """Return the floating-point operations that `whiten` needs for one matrix."""
    if not rows * columns:
        return 0.0
    short, long = sorted((rows, columns))
    side = short / math.ceil(short / tile)
    return short * side * (3 * long + side)


def _tiles(matrix: Tensor, tile: int) -> Iterator[Tensor]:
    wide = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
    if len(wide):
        yield from wide.tensor_split(math.ceil(len(wide) / tile))


def _whiten(update: Tensor, shared: float, bf16: bool, each: Map) -> float:
    """Whiten one strip with two passes over it, and return the square of its new length."""
    gram = _gram(update, each)
    square = float(gram.diagonal().sum(dtype=torch.float64))
    if not SAFE[0] < square < SAFE[1]:  # its squares have overflowed or vanished
        scale = float(update.abs().max())
        limits = torch.finfo(update.dtype)
        if not limits.tiny < scale < limits.max:
            return scale * scale
        square = _whiten(update.div_(scale), shared, bf16, each)
        update.mul_(scale)
        return square * scale * scale
    if len(update) == 1:
        return square
    transform, stretch = _transform(gram, square, shared, each)
    transform = transform.bfloat16() if bf16 else transform

    def multiply(columns: Tensor) -> None:
        given = columns.to(transform.dtype)
        is_transposed = columns.stride(0) == 1  # a copy in another order would be slow
        columns.copy_((given.T @ transform).T if is_transposed else transform @ given)

    list(each(multiply, update.split(2 * BLOCK, dim=1)))
    return square * stretch**2


def _transform(gram: Tensor, square: float, shared: float, each: Map) -> tuple[Tensor, float]:
    """Return the symmetric matrix that whitens X, and the factor by which it lengthens X.

    Args:
        gram: the lower blocks of X·Xᵀ, which are overwritten.
        square: |X|².
    """
    size = len(gram)
    damping = DAMPING**2 / len(gram)

    def scale(columns: slice) -> float:
        return _symmetric_square(gram[columns.start :, columns].div_(damping * square))

    largest = (
        sum(each(scale, _blocks(size, BLOCK))) ** 0.25
    )  # bounds X's singular values, in units of √λ
    gram.diagonal().add_(1)
    _factorize(gram, each, BLOCK)
    inverse, inverse_square = _invert(gram, each)
    # For |X| = 1 and W = inverse·X, ⟨X, W⟩ and |W|² follow from traces, without a pass over X.
    trace = float(inverse.diagonal().sum(dtype=torch.float64))
    product = max(0.0, damping * (size - trace))
    a, b = _factors(1 / (2 * largest), product, max(product**2, damping * (trace - inverse_square)))
    stretch = 1 + shared * (min(1 / (a + b * product), MOST_STRETCH) - 1)
    inverse.mul_(b * stretch).diagonal().add_(a * stretch)
    return inverse, stretch


def _factors(ratio: float, product: float, square: float) -> tuple[float, float]:
    """Return a and b with |a·X + b·W| = |X| = 1, given ⟨X, W⟩ and |W|² of the weak part W.

    a / b = `ratio` levels the strongest direction with the others. Where that needs b above
    `MOST_GAIN`, the update has low rank and W is mostly quantization noise, so b fades out.
    """
    b = 1 / math.sqrt(ratio**2 + 2 * ratio * product + square)
    if b > MOST_GAIN:
        b = MOST_GAIN * (MOST_GAIN / b) ** 4
    return math.sqrt(max(0.0, 1 - b**2 * (square - product**2))) - b * product, b


def _blocks(size: int, width: int) -> list[slice]:
    return [slice(start, start + width) for start in range(0, size, width)]


def _symmetric_square(lower: Tensor) -> float:
    """Return what a block of columns, from the diagonal down, and its mirror image add to the sum
    of a symmetric matrix's squares."""
    rows = lower.square().sum(1).double()
    return float(rows.sum() + rows[BLOCK:].sum())


def _gram(matrix: Tensor, each: Map) -> Tensor:
    """Return a matrix whose lower blocks are those of X·Xᵀ."""
    size = len(matrix)
    gram = large_empty(size * size, matrix.dtype).view(size, size)

    def multiply(columns: slice) -> None:
        gram[columns.start :, columns] = matrix[columns.start :] @ matrix[columns].T

    list(each(multiply, _blocks(size, BLOCK)))
    return gram


def _factorize(matrix: Tensor, each: Map, width: int) -> None:
    """Replace the lower blocks by the Cholesky factor's, with the diagonal ones inverted.

    So nearly all work here and in `_solve` is matrix products, which are faster than LAPACK's
    triangular routines.
    """

    def eliminate(rows: slice, columns: slice) -> None:
        done = slice(columns.start)
        block = matrix[rows, columns] - matrix[rows, done] @ matrix[columns, done].T
        if rows == columns:
            factor = torch.linalg.cholesky(block)
            identity = torch.eye(len(block), dtype=block.dtype)
            matrix[rows, rows] = torch.linalg.solve_triangular(factor, identity, upper=False)
        else:
            matrix[rows, columns] = block @ matrix[columns, columns].T

    blocks = _blocks(len(matrix), width)
    for index, columns in enumerate(blocks):
        for rows in ([columns], blocks[index + 1 :]):
            list(each(eliminate, rows, [columns] * len(rows)))


def _invert(factor: Tensor, each: Map) -> tuple[Tensor, float]:
    """Return (L·Lᵀ)⁻¹ and the sum of its squares, for L as `_factorize` leaves it."""
    size = len(factor)
    inverse = large_empty(size * size, factor.dtype).view(size, size)

    def solve(columns: slice) -> float:
        start = columns.start  # from the diagonal down, only the rest of the factor matters
        identity = torch.eye(size - start, min(BLOCK, size - start), dtype=factor.dtype)
        inverse[start:, columns] = lower = _solve(factor[start:, start:], identity, BLOCK)
        inverse[columns, columns.stop :] = lower[BLOCK:].T
        return _symmetric_square(lower)

    return inverse, sum(each(solve, _blocks(size, BLOCK)))


def _solve(factor: Tensor, given: Tensor, width: int) -> Tensor:
    """Return (L·Lᵀ)⁻¹ · given, for L as `_factorize` leaves it."""
    found = given.clone(memory_format=torch.contiguous_format)
    blocks = _blocks(len(factor), width)
    for rows in blocks:
        left = found[rows].addmm_(factor[rows, : rows.start], found[: rows.start], alpha=-1)
        found[rows] = factor[rows, rows] @ left
    for rows in reversed(blocks):
        left = found[rows].addmm_(factor[rows.stop :, rows].T, found[rows.stop :], alpha=-1)
        found[rows] = factor[rows, rows].T @ left
    return found
