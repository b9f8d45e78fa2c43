"""Whitens updates of matrices: strong directions shrink, weak ones grow, and the length stays.

For X with no more rows than columns, the result is a·X + b·(I + X·Xᵀ/λ)⁻¹·X. That has the form of
one step of the QDWH iteration toward the polar factor (Nakatsukasa, Bai and Gygi, 2010). With m
rows it takes about 3.3·m operations an element, where five Newton-Schulz steps take 20·m to 30·m.

The work is split into blocks by the shapes alone, so any number of threads gives the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor

from dd_lightning.algorithm.sums import large_empty

TILE = 4096  # most rows that are whitened together
DAMPING = 0.5  # √λ, in root-mean-square singular values
MOST_GAIN = 6.0  # b; updates of full rank need 4 to 5
BLOCK = 512  # rows or columns of one thread's share of the work
LEAST_FOR_THREADS = 1 << 18  # elements

Map = Callable[..., Iterable[Any]]


def whiten(matrices: Sequence[Tensor], tile: int = TILE, threads: int = 1) -> None:
    """Whiten each matrix in place. A tile that is being worked on takes twice its memory on top."""
    tiles = [one for matrix in matrices for one in _tiles(matrix, tile)]
    if threads == 1 or all(one.numel() < LEAST_FOR_THREADS for one in tiles):
        for one in tiles:
            _whiten(one, map)
        return
    # Several tiles share the workers, which would otherwise idle while one tile is factorized.
    with ThreadPoolExecutor(threads) as workers, ThreadPoolExecutor(threads) as leaders:
        list(leaders.map(lambda one: _whiten(one, workers.map), tiles))


def operations(rows: int, columns: int, tile: int = TILE) -> float:
    """Return the floating-point operations that `whiten` needs for one matrix."""
    if not rows * columns:
        return 0.0
    short, long = sorted((rows, columns))
    side = short / math.ceil(short / tile)
    return short * side * (3 * long + side / 3)


def _tiles(matrix: Tensor, tile: int) -> Iterator[Tensor]:
    wide = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
    if len(wide) > 1:
        yield from wide.tensor_split(math.ceil(len(wide) / tile))


def _whiten(update: Tensor, each: Map) -> None:
    strips = update.split(BLOCK, dim=1)
    length = math.hypot(*each(lambda one: float(one.double().norm()), strips))
    limits = torch.finfo(update.dtype)
    if not limits.tiny < length < limits.max:
        return
    update.div_(length)  # its squares now neither overflow nor vanish
    damping = DAMPING**2 / len(update)
    gram, largest = _gram(update, each)
    gram.diagonal().add_(damping)
    _factorize(gram, each)

    def weak_part(strip: Tensor) -> tuple[Tensor, float, float]:
        part = _solve(gram, strip).mul_(damping)
        return part, float((part * strip).sum()), float(part.square().sum())

    parts, products, squares = zip(*each(weak_part, strips), strict=True)
    a, b = _factors(math.sqrt(damping) / (2 * largest), sum(products), sum(squares))
    list(each(lambda strip, part: strip.mul_(a).add_(part, alpha=b).mul_(length), strips, parts))


def _factors(ratio: float, product: float, square: float) -> tuple[float, float]:
    """Return a and b with |a·X + b·W| = |X| = 1, given ⟨X, W⟩ and |W|² of the weak part W.

    a / b = `ratio` levels the strongest direction with the others. Where that needs b above
    `MOST_GAIN`, the update has low rank and W is mostly quantization noise, so b fades out.
    """
    b = 1 / math.sqrt(ratio**2 + 2 * ratio * product + square)
    if b > MOST_GAIN:
        b = MOST_GAIN * (MOST_GAIN / b) ** 4
    return math.sqrt(max(0.0, 1 - b**2 * (square - product**2))) - b * product, b


def _blocks(size: int) -> list[slice]:
    return [slice(start, start + BLOCK) for start in range(0, size, BLOCK)]


def _gram(matrix: Tensor, each: Map) -> tuple[Tensor, float]:
    """Return the lower blocks of X·Xᵀ, and a bound on the largest singular value of X."""
    size = len(matrix)
    gram = large_empty(size * size, matrix.dtype).view(size, size)

    def multiply(pair: tuple[slice, slice]) -> float:
        rows, columns = pair
        gram[pair] = block = matrix[rows] @ matrix[columns].T
        return float(block.square().sum()) * (1 if rows == columns else 2)

    pairs = [(rows, columns) for rows in _blocks(size) for columns in _blocks(rows.stop)]
    return gram, sum(each(multiply, pairs)) ** 0.25


def _factorize(matrix: Tensor, each: Map) -> None:
    """Replace the lower blocks by the Cholesky factor's, with the diagonal ones inverted.

    So nearly all work here and in `_solve` is matrix products, which are faster than LAPACK's
    triangular routines.
    """

    def eliminate(rows: slice, columns: slice) -> None:
        done = slice(columns.start)
        block = matrix[rows, columns] - matrix[rows, done] @ matrix[columns, done].T
        if rows == columns:
            factor, one = torch.linalg.cholesky(block), torch.eye(len(block), dtype=block.dtype)
            matrix[rows, rows] = torch.linalg.solve_triangular(factor, one, upper=False)
        else:
            matrix[rows, columns] = block @ matrix[columns, columns].T

    blocks = _blocks(len(matrix))
    for index, columns in enumerate(blocks):
        for rows in ([columns], blocks[index + 1 :]):
            list(each(eliminate, rows, [columns] * len(rows)))


def _solve(factor: Tensor, given: Tensor) -> Tensor:
    """Return (L·Lᵀ)⁻¹ · given, for L as `_factorize` leaves it."""
    found, blocks = given.clone(memory_format=torch.contiguous_format), _blocks(len(factor))
    for rows in blocks:
        left = found[rows].addmm_(factor[rows, : rows.start], found[: rows.start], alpha=-1)
        found[rows] = factor[rows, rows] @ left
    for rows in reversed(blocks):
        left = found[rows].addmm_(factor[rows.stop :, rows].T, found[rows.stop :], alpha=-1)
        found[rows] = factor[rows, rows].T @ left
    return found
