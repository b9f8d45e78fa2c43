"""Whitens updates of matrices: strong directions shrink, and weak ones grow.

For X with no more rows than columns, the result is a·X + b·(I + X·Xᵀ/λ)⁻¹·X. That has the form of
one step of the QDWH iteration toward the polar factor (Nakatsukasa, Bai and Gygi, 2010). With m
rows it takes 3·m to 4·m operations an element, where five Newton-Schulz steps take 20·m to 30·m.

The functions here take one strip, or a batch of small ones. `products.py` does the multiplying.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor

from dd_lightning.algorithm import products
from dd_lightning.algorithm.products import Map, Products, blocks, empty_square, products_of
from dd_lightning.algorithm.sums import SAFE

TILE = 4096  # most rows that are whitened together
DAMPING = 0.5  # √λ, in root-mean-square singular values
MOST_GAIN = 6.0  # b; updates of full rank need 4 to 5
MOST_STRETCH = 2.0  # limit of the factor that restores the shared progress
LEAST_FOR_THREADS = 1 << 18  # elements
BATCH = 1 << 19  # elements of small matrices that are whitened together
LEAST_BATCH = 8  # matrices of one shape; fewer are not worth the copy

Part = tuple[int, Tensor]  # a strip or a stack of strips, and the index of the stack that holds it


def whiten(
    stacks: Sequence[Tensor],
    tile: int = TILE,
    threads: int = 1,
    *,
    shared: Sequence[float] | None = None,
    bf16: bool = False,
    int8_rows: int = 0,
) -> list[float]:
    """Whiten each matrix or stack of matrices in place, and return the squares of their lengths.

    A strip that is being worked on needs at most 2.5 times its memory in addition.

    Args:
        tile: a matrix whose shorter side is longer than this is whitened in strips.
        shared: a number from 0 to 1 for each stack. At 0, the default, the result has the length
            of the update. At 1 it is stretched until it goes as far along the update as the
            update itself.
        bf16: compute the largest product in bfloat16.
        int8_rows: strips of at least so many rows are multiplied in 8 bits; at 0, none are.
    """
    shares = shared or [0.0] * len(stacks)
    jobs = list(_jobs(stacks, tile))

    def run(each_job: Map, each_block: Map) -> list[float]:
        def products_for(strip: Tensor) -> Products:
            return products_of(strip, each_block, bf16, int8_rows)

        squares = [0.0] * len(stacks)
        for found in each_job(lambda job: _whiten_job(job, shares, products_for), jobs):
            for index, square in found:
                squares[index] += square
        return squares

    sizes = (sum(part.numel() for _, part in job) for job in jobs)
    if threads == 1 or all(size < LEAST_FOR_THREADS for size in sizes):
        return run(map, map)
    # Several tiles share the workers, which would otherwise idle while one tile is factorized.
    with ThreadPoolExecutor(threads) as workers, ThreadPoolExecutor(threads) as leaders:
        return run(leaders.map, workers.map)


def operations(rows: int, columns: int, tile: int = TILE) -> tuple[float, float]:
    """Return the operations for one matrix: of its products with X, and of the inverse."""
    if not rows * columns:
        return 0.0, 0.0
    short, long = sorted((rows, columns))
    side = short / math.ceil(short / tile)
    return 3 * short * side * long, short * side * side


def _jobs(stacks: Sequence[Tensor], tile: int) -> Iterator[list[Part]]:
    """Yield each strip of a large matrix alone, and small matrices of one shape in batches."""
    alike: dict[tuple[int, int, torch.dtype], list[Part]] = defaultdict(list)
    for index, stack in enumerate(stacks):
        if stack.numel():
            rows, columns = stack.shape[-2:]
            matrices = stack[None] if stack.ndim < 3 else stack
            alike[rows, columns, stack.dtype].append((index, matrices))
    for (rows, columns, _), parts in alike.items():
        strips = math.ceil(min(rows, columns) / tile)
        room = BATCH // (rows * columns)
        count = min(room, sum(stack.shape[0] for _, stack in parts))
        if count >= LEAST_BATCH and min(rows, columns) <= min(tile, products.BLOCK):
            yield from _batches(parts, room)
            continue
        for index, stack in parts:
            for matrix in _wide(stack):
                yield from ([(index, strip)] for strip in matrix.tensor_split(strips))


def _batches(parts: Sequence[Part], room: int) -> Iterator[list[Part]]:
    """Divide stacks into batches of at most `room` matrices."""
    batch: list[Part] = []
    count = 0
    for index, stack in parts:
        for piece in stack.split(room) if stack.shape[0] > room else (stack,):
            if count + piece.shape[0] > room:
                yield batch
                batch = []
                count = 0
            batch.append((index, piece))
            count += piece.shape[0]
    yield batch


def _wide(stack: Tensor) -> Tensor:
    return stack.mT if stack.shape[-2] > stack.shape[-1] else stack


def _whiten_job(
    job: Sequence[Part], shares: Sequence[float], products_for: Callable[[Tensor], Products]
) -> list[tuple[int, float]]:
    """Return the new square of each strip, with the index of its stack."""
    index, first = job[0]
    if first.ndim == 2:
        share = torch.tensor(shares[index], dtype=torch.float64)
        return [(index, float(_whiten(first, share, products_for)))]
    pieces = [piece for _, piece in job]
    counts = [piece.shape[0] for piece in pieces]
    indices = [index for (index, _), count in zip(job, counts, strict=True) for _ in range(count)]
    batch = torch.cat(pieces)
    shared = torch.tensor([shares[index] for index in indices], dtype=torch.float64)
    squares = _whiten(_wide(batch), shared, products_for)
    torch.split_with_sizes_copy(batch, counts, out=pieces)
    return list(zip(indices, squares.tolist(), strict=True))


def _whiten(update: Tensor, shared: Tensor, products_for: Callable[[Tensor], Products]) -> Tensor:
    """Whiten a strip or a batch, and return the square of each new length."""
    multiply = products_for(update)
    gram = multiply.gram()
    square = _trace(gram)
    is_safe = (square > SAFE[0]) & (square < SAFE[1])  # else squares have overflowed or vanished
    if is_safe.all():
        if update.shape[-2] == 1:
            return square
        transform, stretch = _transform(gram, square, shared, multiply)
        multiply.apply(transform)
        return square * stretch**2
    if update.ndim == 3:
        for index in (~is_safe).nonzero().flatten().tolist():
            square[index] = _whiten(update[index], shared[index], products_for)
        if len(others := update[is_safe]):
            square[is_safe] = _whiten(others, shared[is_safe], products_for)
            update[is_safe] = others
        return square
    scale = update.abs().max().double()
    limits = torch.finfo(update.dtype)
    if not limits.tiny < scale < limits.max:
        return scale * scale
    square = _whiten(update.div_(scale), shared, products_for)
    update.mul_(scale)
    return square * scale * scale


def _transform(
    gram: Tensor, square: Tensor, shared: Tensor, multiply: Products
) -> tuple[Tensor, Tensor]:
    """Return the symmetric matrix that whitens X, and the factor by which it lengthens X.

    Args:
        gram: the lower blocks of X·Xᵀ, which are overwritten.
        square: |X|².
    """
    size = gram.shape[-1]
    damping = DAMPING**2 / size
    divisor = (damping * square).to(gram.dtype)[..., None, None]

    def scale(columns: slice) -> Tensor:
        return _symmetric_square(gram[..., columns.start :, columns].div_(divisor))

    # This bounds X's singular values, in units of √λ.
    largest = sum(multiply.each(scale, blocks(size))) ** 0.25
    _diagonal(gram).add_(1)
    _factorize(gram, multiply)
    inverse, inverse_square = _invert(gram, multiply)
    # For |X| = 1 and W = inverse·X, ⟨X, W⟩ and |W|² follow from traces, without a pass over X.
    trace = _trace(inverse)
    product = (damping * (size - trace)).clamp(min=0)
    weak_square = torch.maximum(product**2, damping * (trace - inverse_square))
    a, b = _factors(1 / (2 * largest), product, weak_square)
    stretch = 1 + shared * ((1 / (a + b * product)).clamp(max=MOST_STRETCH) - 1)
    inverse.mul_((b * stretch).to(gram.dtype)[..., None, None])
    _diagonal(inverse).add_((a * stretch).to(gram.dtype)[..., None])
    return inverse, stretch


def _factors(ratio: Tensor, product: Tensor, square: Tensor) -> tuple[Tensor, Tensor]:
    """Return a and b with |a·X + b·W| = |X| = 1, given ⟨X, W⟩ and |W|² of the weak part W.

    a / b = `ratio` levels the strongest direction with the others. Where that needs b above
    `MOST_GAIN`, the update has low rank and W is mostly quantization noise, so b fades out.
    """
    b = 1 / (ratio**2 + 2 * ratio * product + square).sqrt()
    b = torch.where(b > MOST_GAIN, MOST_GAIN * (MOST_GAIN / b) ** 4, b)
    return (1 - b**2 * (square - product**2)).clamp(min=0).sqrt() - b * product, b


def _diagonal(matrix: Tensor) -> Tensor:
    return matrix.diagonal(dim1=-2, dim2=-1)


def _trace(matrix: Tensor) -> Tensor:
    return _diagonal(matrix).sum(-1, dtype=torch.float64)


def _symmetric_square(lower: Tensor) -> Tensor:
    """Return what a block of columns, from the diagonal down, and its mirror image add to the sum
    of a symmetric matrix's squares."""
    rows = lower.square().sum(-1).double()
    return rows.sum(-1) + rows[..., products.BLOCK :].sum(-1)


def _factorize(matrix: Tensor, multiply: Products) -> None:
    """Replace the lower blocks by the Cholesky factor's, with the diagonal ones inverted.

    So nearly all work here and in `_invert` is matrix products, which are faster than LAPACK's
    triangular routines.
    """

    def eliminate(rows: slice, columns: slice) -> None:
        block = matrix[..., rows, columns]
        if done := columns.start:
            block = block - multiply.times(matrix[rows, :done], matrix[columns, :done].T)
        if rows == columns:
            factor = torch.linalg.cholesky(block)
            identity = torch.eye(block.shape[-1], dtype=block.dtype)
            matrix[..., rows, rows] = torch.linalg.solve_triangular(factor, identity, upper=False)
        else:
            matrix[rows, columns] = multiply.times(block, matrix[columns, columns].T)

    all_blocks = blocks(matrix.shape[-1])
    for index, columns in enumerate(all_blocks):
        for rows in ([columns], all_blocks[index + 1 :]):
            list(multiply.each(eliminate, rows, [columns] * len(rows)))


def _invert(factor: Tensor, multiply: Products) -> tuple[Tensor, Tensor]:
    """Return (L·Lᵀ)⁻¹ and the sum of its squares, for L as `_factorize` leaves it."""
    inverse = empty_square(factor)

    def solve(columns: slice) -> Tensor:
        start = columns.start  # from the diagonal down, only the rest of the factor matters
        lower = _first_columns(factor[..., start:, start:], multiply)
        inverse[..., start:, columns] = lower
        inverse[..., columns, columns.stop :] = lower[..., products.BLOCK :, :].mT
        return _symmetric_square(lower)

    squares: list[Tensor] = list(multiply.each(solve, blocks(factor.shape[-1])))
    return inverse, sum(squares[1:], squares[0])


def _first_columns(factor: Tensor, multiply: Products) -> Tensor:
    """Return the first block of columns of (L·Lᵀ)⁻¹, by forward and backward substitution."""
    first, *others = blocks(factor.shape[-1])
    found = torch.zeros_like(factor[..., first], memory_format=torch.contiguous_format)
    found[..., first, :] = factor[..., first, first]
    for rows in others:
        multiply.subtract(found[rows], factor[rows, : rows.start], found[: rows.start])
        found[rows] = multiply.times(factor[rows, rows], found[rows])
    for rows in reversed([first, *others]):
        if rows.stop < factor.shape[-1]:
            multiply.subtract(found[rows], factor[rows.stop :, rows].T, found[rows.stop :])
        found[..., rows, :] = multiply.times(factor[..., rows, rows].mT, found[..., rows, :])
    return found
