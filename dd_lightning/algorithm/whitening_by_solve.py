"""The whitening of `whitening.py`, by triangular solves instead of an explicit inverse.

It is slower. The merge rule `whitened` uses it, because stored runs of that rule must replay bit
for bit. Do not change the order of operations here, or in the functions that are imported.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor

from dd_lightning.algorithm.sums import large_empty
from dd_lightning.algorithm.whitening import (
    DAMPING,
    LEAST_FOR_THREADS,
    Map,
    _blocks,
    _factorize,
    _factors,
    _solve,
    _tiles,
)

BLOCK = 512


def whiten_by_solve(matrices: Sequence[Tensor], tile: int, threads: int = 1) -> None:
    """Whiten each matrix in place, in tiles of at most `tile` rows.

    A tile that is being worked on takes twice its memory on top.
    """
    tiles = [
        block for matrix in matrices if min(matrix.shape) > 1 for block in _tiles(matrix, tile)
    ]
    if threads == 1 or all(block.numel() < LEAST_FOR_THREADS for block in tiles):
        for block in tiles:
            _whiten(block, map)
        return
    # Several tiles share the workers, which would otherwise idle while one tile is factorized.
    with ThreadPoolExecutor(threads) as workers, ThreadPoolExecutor(threads) as leaders:
        list(leaders.map(lambda block: _whiten(block, workers.map), tiles))


def _whiten(update: Tensor, each: Map) -> None:
    """Replace the tile X by a·X + b·W, which has the same length and flatter singular values.

    W = λ·(X·Xᵀ + λ·I)⁻¹·X is the *weak part* of X. It scales a direction of singular value σ by
    λ / (σ² + λ), so it keeps the directions below √λ, and removes those far above.

    Args:
        each: `map`, or a thread pool's.
    """
    strips = update.split(BLOCK, dim=1)
    length = math.hypot(*each(lambda strip: float(strip.double().norm()), strips))
    limits = torch.finfo(update.dtype)
    if not limits.tiny < length < limits.max:
        return
    update.div_(length)  # its squares now neither overflow nor vanish
    damping = DAMPING**2 / len(update)  # λ; the mean of the squared singular values is now 1 / rows
    gram, largest = _gram(update, each)
    gram.diagonal().add_(damping)
    _factorize(gram, each, BLOCK)  # Cholesky, in place

    def weak_part(strip: Tensor) -> tuple[Tensor, float, float]:
        """Return these columns of W, and their shares of ⟨X, W⟩ and |W|²."""
        part = _solve(gram, strip, BLOCK).mul_(damping)
        return part, float((part * strip).sum()), float(part.square().sum())

    parts, products, squares = zip(*each(weak_part, strips), strict=True)
    # W's singular values peak at √λ / 2. This ratio a / b gives X's strongest direction that size.
    ratio = math.sqrt(damping) / (2 * largest)
    a, b = _factors(ratio, sum(products), sum(squares))
    list(each(lambda strip, part: strip.mul_(a).add_(part, alpha=b).mul_(length), strips, parts))


def _gram(matrix: Tensor, each: Map) -> tuple[Tensor, float]:
    """Return the lower blocks of X·Xᵀ, and a bound on the largest singular value of X."""
    size = len(matrix)
    gram = large_empty(size * size, matrix.dtype).view(size, size)

    def multiply(pair: tuple[slice, slice]) -> float:
        rows, columns = pair
        gram[pair] = block = matrix[rows] @ matrix[columns].T
        copies = 1 if rows == columns else 2  # a block below the diagonal has a mirror image
        return float(block.square().sum()) * copies

    pairs = [
        (rows, columns) for rows in _blocks(size, BLOCK) for columns in _blocks(rows.stop, BLOCK)
    ]
    return gram, sum(each(multiply, pairs)) ** 0.25  # the squares of X·Xᵀ add up to Σσ⁴
