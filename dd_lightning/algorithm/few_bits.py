"""Quantizes rows of float32 numbers to 2 bits or 1 bit. The interface is that of `rounding.py`.

With so few levels, a grid from the least number to the greatest would lose almost everything. The
levels are therefore symmetric about zero, and scaled by the row's mean magnitude:

    number ≈ scale · (2 · code − top),  where top = 2^bits − 1

That scale has the least error, but it shortens the row: along its own direction, 2 bits keep
88 % of normal numbers, and 1 bit 64 %. With `FULL_LENGTH` the codes stay, and the scale becomes
‖row‖² / ⟨row, levels⟩, which keeps all of it.

Each row stores one float32 scale. Its lowest byte is zero, so that this product is exact. If a
row takes w bytes, code i lies in byte i mod w, and the earlier codes take the lower bits.

The NumPy functions and the compiled loops give the same bits. Magnitudes are summed as integers,
so that the order of the sum does not matter.
"""

from __future__ import annotations

import functools

import numpy as np
from numpy import float32, int32, ndarray, uint8, uint32

from dd_lightning.algorithm.rounding import (
    HALF_UP,
    LEAST_SCALE,
    MOST_SCALE,
    NOT_FINITE,
    ROW,
    SCALE_BITS,
    Rounding,
    compile_rounding,
    widened,
)

UNITS = float32(2**20)  # a row's greatest magnitude counts as so many in the sum
TWO_BIT_SCALE = float32(0.624)  # times the mean magnitude: the least error for normal numbers
MAGNITUDE_BITS = int32(0x7FFFFFFF)
FULL_LENGTH = 16  # add it to the `bits` of `round_rows`
# A row with a few large numbers needs a far greater scale. Its error would then be longer than the
# row itself, and error feedback would diverge.
MOST_LENGTHENING = float32(2)


@np.errstate(all="ignore")
def round_rows(
    bits: int, grids: ndarray, codes: ndarray, a: ndarray, b: ndarray, c: ndarray, left: ndarray
) -> None:
    """Quantize a − b + c into `grids` and `codes`, and write the error into `left`."""
    keeps_length, bits = divmod(bits, FULL_LENGTH)
    numbers = widened(a) - widened(b) + widened(c)
    greatest = np.abs(numbers).max(1, keepdims=True)
    broken = ~(greatest[:, 0] <= MOST_SCALE)
    numbers[broken] = greatest[broken] = 0
    per_unit = UNITS / np.maximum(greatest, LEAST_SCALE)
    units = (np.abs(numbers) * per_unit).astype(np.int64)
    mean = units.sum(1, keepdims=True).astype(float32) / float32(numbers.shape[1]) / per_unit
    grid = (mean if bits == 1 else mean * TWO_BIT_SCALE).view(uint32) & SCALE_BITS
    scale = grid.view(float32)
    whole = (numbers > 0).astype(uint8)
    if bits == 2:
        whole += (numbers >= -2 * scale).astype(uint8) + (numbers > 2 * scale)
    levels = (2 * whole - float32(2**bits - 1)).astype(float32)
    if keeps_length:
        square = (units * units).sum(1, keepdims=True)
        along = (units * np.abs(levels).astype(np.int64)).sum(1, keepdims=True)
        exact = (square / np.maximum(along, 1)).astype(float32) / per_unit
        grid = np.minimum(exact, MOST_LENGTHENING * scale).view(uint32) & SCALE_BITS
        scale = grid.view(float32)
    error = numbers - levels * scale
    left[:] = (error.view(uint32) + HALF_UP) >> 16
    grids[:] = np.where(broken, NOT_FINITE, grid[:, 0])
    whole[broken] = 0
    codes[:] = 0
    width = codes.shape[1]
    for plane in range(8 // bits):
        part = whole[:, plane * width : (plane + 1) * width]
        codes[:, : part.shape[1]] |= part << plane * bits


@np.errstate(all="ignore")
def add_rows(bits: int, grids: ndarray, codes: ndarray, base: ndarray, out: ndarray) -> None:
    """Write `base` plus the decoded numbers into `out`. `base` may be one row for all."""
    top = 2**bits - 1
    whole = np.hstack([codes >> shift & top for shift in range(0, 8, bits)])[:, : out.shape[1]]
    scale = (grids & SCALE_BITS).view(float32)
    np.add(base, (2 * whole.astype(float32) - top) * scale[:, None], out=out)


PLAIN = Rounding(round_rows, add_rows)


def for_full_rows(is_large: bool) -> Rounding:
    """Return the compiled quantizer if this or an earlier tensor was large, or else NumPy's."""
    return _compiled() if is_large or _compiled.cache_info().currsize else PLAIN


@functools.cache
def _compiled() -> Rounding:
    return compile_rounding(_round_loop, _add_loop)


def _round_loop(
    bits: int, grids: ndarray, codes: ndarray, a: ndarray, b: ndarray, c: ndarray, left: ndarray
) -> None:
    keeps_length, bits = divmod(bits, FULL_LENGTH)
    top = float32((1 << bits) - 1)
    numbers = np.empty(ROW, float32)
    whole = np.empty(ROW, uint8)
    signed = numbers.view(int32)
    words = whole.view(np.int64)
    for row in range(len(grids)):
        if a.itemsize == 2:
            for i in range(ROW):
                wide_a = uint32(uint32(a[row, i]) << 16).view(float32)
                wide_b = uint32(uint32(b[row, i]) << 16).view(float32)
                numbers[i] = wide_a - wide_b + uint32(c[row, i] << 16).view(float32)
        else:
            for i in range(ROW):
                numbers[i] = a[row, i] - b[row, i] + uint32(c[row, i] << 16).view(float32)
        high = int32(0)
        for i in range(ROW):  # as integers, which is vectorized and overlooks no NaN
            high = max(high, int32(signed[i] & MAGNITUDE_BITS))
        greatest = int32(high).view(float32)
        if not greatest <= MOST_SCALE:
            grids[row] = NOT_FINITE
            codes[row] = 0
            left[row] = 0
            continue
        per_unit = UNITS / max(greatest, LEAST_SCALE)
        units = int32(0)
        for i in range(ROW):
            units = int32(units + int32(abs(numbers[i]) * per_unit))
        mean = float32(units) / float32(ROW) / per_unit
        grid = uint32(
            float32(mean if bits == 1 else mean * TWO_BIT_SCALE).view(uint32) & SCALE_BITS
        )
        scale = grid.view(float32)
        edge = scale + scale if bits == 2 else float32(np.inf)
        if keeps_length:
            square = np.int64(0)
            along = int32(0)
            for i in range(ROW):
                size = int32(abs(numbers[i]) * per_unit)
                square += np.int64(size) * np.int64(size)
                along = int32(along + (int32(3 * size) if abs(numbers[i]) > edge else size))
            exact = float32(square / (along if along else 1)) / per_unit
            longer = float32(min(exact, MOST_LENGTHENING * scale))
            grid = uint32(longer.view(uint32) & SCALE_BITS)
            scale = grid.view(float32)
        grids[row] = grid
        for i in range(ROW):
            level = float32(3) if abs(numbers[i]) > edge else float32(1)
            level = level if numbers[i] > float32(0) else -level
            whole[i] = int32(level + top) >> 1
            left[row, i] = uint32(float32(numbers[i] - level * scale).view(uint32) + HALF_UP) >> 16
        for i in range(16):  # eight codes at a time, the second half of the row above the first
            words[i] |= words[i + 16] << 4
        for i in range(8):
            words[i] |= words[i + 8] << 2
        if bits == 2:
            for i in range(ROW // 4):
                codes[row, i] = whole[i]
        else:
            for i in range(ROW // 8):
                codes[row, i] = whole[i] | whole[i + ROW // 8] << 1


def _add_loop(bits: int, grids: ndarray, codes: ndarray, base: ndarray, out: ndarray) -> None:
    whole = np.empty(ROW, uint8)
    packed = np.empty(ROW, uint8)
    words = whole.view(np.int64)
    packed_words = packed.view(np.int64)
    top = float32((1 << bits) - 1)
    for row in range(len(grids)):
        if bits == 1:  # with constant bounds the compiler unrolls these loops
            for i in range(ROW // 8):
                packed[i] = codes[row, i]
            for plane in range(8):
                for i in range(4):
                    words[4 * plane + i] = packed_words[i] >> plane & 0x0101010101010101
        else:
            for i in range(ROW // 4):
                packed[i] = codes[row, i]
            for plane in range(4):
                for i in range(8):
                    words[8 * plane + i] = packed_words[i] >> 2 * plane & 0x0303030303030303
        scale = uint32(grids[row] & SCALE_BITS).view(float32)
        base_row = min(row, len(base) - 1)
        for i in range(ROW):
            out[row, i] = base[base_row, i] + (float32(whole[i]) * float32(2) - top) * scale
