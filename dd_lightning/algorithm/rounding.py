"""Float32 numbers as whole numbers of 8 or 4 bits, and back.

Numbers are taken in rows of `ROW`. Each row has a *grid*: equal steps from its least number to its
greatest, one of them exactly at zero. A number becomes the *code* of the nearest step:

    number ≈ scale · (code − zero)

A grid takes 32 bits: `scale` as a float32, with `zero` in place of its lowest byte. So the scale
has 16 significant bits and the product is exact: every processor decodes the same bits. Two codes
of 4 bits share a byte, the first in its lower half.

Rounding and decoding are here twice, with the same results. `PLAIN` is NumPy, and needs no
preparation. The compiled ones pass over memory once and are several times as fast, but take a
second to load. Two more compiled loops merge large tensors without decoding them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy import float32, int16, int32, ndarray, uint8, uint16, uint32

ROW = 256
LEAST_SCALE = float32(2.0**-100)  # its reciprocal is finite
MOST_SCALE = float32(2.0**119)  # 255 times as much is finite
ZERO_BITS, SCALE_BITS = uint32(0xFF), uint32(0xFFFFFF00)  # of a grid
HALF_UP = uint32(0x8000)  # added to a float32, it makes the upper half the nearest bfloat16
NOT_FINITE = uint32(0x7FC00000)  # the grid of a row with such a number: its scale is NaN


class Rounding(NamedTuple):
    """`round_rows` and `add_rows`, in one of their two forms."""

    round_rows: Callable[..., None]
    add_rows: Callable[..., None]


def are_finite(grids: ndarray) -> bool:
    """Whether all codes stand for finite numbers on these grids."""
    return bool(((grids & SCALE_BITS) <= MOST_SCALE.view(uint32)).all())


def greatest_magnitudes(bits: int, grids: ndarray) -> ndarray:
    """Return, for each grid, the greatest magnitude that a code can stand for."""
    zero = (grids & ZERO_BITS).astype(float32)
    return (grids & SCALE_BITS).view(float32) * np.maximum(zero, 2**bits - 1 - zero)


# --------------------------------------------------------------------- in NumPy


def widened(numbers: ndarray) -> ndarray:
    """Return float32 numbers as they are, and the bits of bfloat16 as float32."""
    return (numbers.astype(uint32) << 16).view(float32) if numbers.dtype == uint16 else numbers


@np.errstate(all="ignore")
def round_rows(
    bits: int, grids: ndarray, codes: ndarray, a: ndarray, b: ndarray, c: ndarray, left: ndarray
) -> None:
    """Round a − b + c into `grids` and `codes`; write what that leaves out into `left`.

    All arrays but `grids` are matrices, with a row for each grid. `c` and `left` hold the bits of
    bfloat16: a learner keeps them for its whole model, and they are exact to 1/500 of a step.
    `a` and `b` are both float32, or both such bits.
    """
    top = float32(2**bits - 1)
    numbers = widened(a) - widened(b) + widened(c)
    least = numbers.min(1, keepdims=True, initial=0)
    scale = (numbers.max(1, keepdims=True, initial=0) - least) / top
    broken = ~(scale[:, 0] <= MOST_SCALE)
    numbers[broken] = least[broken] = scale[broken] = 0
    grid = (np.maximum(scale, LEAST_SCALE).view(uint32) + ZERO_BITS) & SCALE_BITS  # rounded up
    scale = grid.view(float32)
    reciprocal = 1 / scale
    zero = np.rint(-least * reciprocal)
    steps = np.minimum(np.rint(numbers * reciprocal), top - zero)
    left[:] = ((numbers - steps * scale).view(uint32) + HALF_UP) >> 16
    grids[:] = np.where(broken, NOT_FINITE, (grid | zero.astype(uint32))[:, 0])
    whole = (steps + zero).astype(uint8)
    if bits == 8:
        codes[:] = whole
    else:
        codes[:] = whole[:, 0::2]
        codes[:, : whole.shape[1] // 2] |= whole[:, 1::2] << 4


@np.errstate(all="ignore")
def add_rows(bits: int, grids: ndarray, codes: ndarray, base: ndarray, out: ndarray) -> None:
    """Write `base` plus the numbers that the codes stand for into `out`.

    `base` may be one row for all.
    """
    if bits == 4:
        pairs = codes.astype(uint16)
        codes = ((pairs | pairs << 4) & 0x0F0F).view(uint8)[:, : out.shape[1]]
    scale, zero = (grids & SCALE_BITS).view(float32), (grids & ZERO_BITS).astype(float32)
    np.add(base, (codes - zero[:, None]) * scale[:, None], out=out)


PLAIN = Rounding(round_rows, add_rows)

# --------------------------------------------------------------------- compiled, for full rows


def for_full_rows(is_large: bool) -> Rounding:
    """The compiled functions, from the first large tensor of this process on."""
    return _compiled() if is_large or _compiled.cache_info().currsize else PLAIN


@functools.cache
def _compiled() -> Rounding:
    return compile_rounding(_round_loop, _add_loop)


def compile_rounding(round_loop: Callable[..., None], add_loop: Callable[..., None]) -> Rounding:
    """Compile two loops that take the arguments of `round_rows` and `add_rows`."""
    rows, wide, half = "uint32[::1], uint8[:, ::1]", "float32[:, ::1]", "uint16[:, ::1]"
    by_size = {
        4: _compile(round_loop, rows, wide, wide, half, half),
        2: _compile(round_loop, rows, half, half, half, half),
    }

    def round_any(bits: int, grids: ndarray, codes: ndarray, a: ndarray, *others: ndarray) -> None:
        by_size[a.itemsize](bits, grids, codes, a, *others)

    return Rounding(round_any, _compile(add_loop, rows, wide, wide))


@functools.cache
def _compile(loop: Callable[..., None], *arrays: str) -> Callable[..., None]:
    """One of the loops below as machine code. Other threads go on while it runs.

    They check no bounds: rows must be full, and as many in every array.
    """
    import numba

    types = f"void(int64, {', '.join(arrays)})"
    jit = functools.partial(numba.njit, types, nogil=True, error_model="numpy")
    try:
        return jit(cache=True)(loop)
    except Exception:  # no folder takes the cache, or a crash tore its file: compile without it
        return jit()(loop)


def _round_loop(
    bits: int, grids: ndarray, codes: ndarray, a: ndarray, b: ndarray, c: ndarray, left: ndarray
) -> None:
    top = float32((1 << bits) - 1)
    numbers, whole = np.empty(ROW, float32), np.empty(ROW, uint8)
    signed, unsigned, pairs = numbers.view(int32), numbers.view(uint32), whole.view(uint16)
    for row in range(len(grids)):
        if a.itemsize == 2:
            for i in range(ROW):
                wide_a = uint32(uint32(a[row, i]) << 16).view(float32)
                wide_b = uint32(uint32(b[row, i]) << 16).view(float32)
                numbers[i] = wide_a - wide_b + uint32(c[row, i] << 16).view(float32)
        else:
            for i in range(ROW):
                numbers[i] = a[row, i] - b[row, i] + uint32(c[row, i] << 16).view(float32)
        # Compared as integers, which is vectorized and overlooks no NaN: the greatest positive
        # float is the greatest signed integer, the least negative float the greatest unsigned one.
        high, low = int32(0), uint32(1 << 31)
        for i in range(ROW):
            high, low = max(high, signed[i]), max(low, unsigned[i])
        least = uint32(low).view(float32)
        scale = (int32(high).view(float32) - least) / top
        if not scale <= MOST_SCALE:
            grids[row], codes[row], left[row] = NOT_FINITE, 0, 0
            continue
        grid = uint32((float32(max(scale, LEAST_SCALE)).view(uint32) + ZERO_BITS) & SCALE_BITS)
        scale = grid.view(float32)
        reciprocal = float32(1) / scale
        zero = np.rint(-least * reciprocal)
        grids[row] = grid | uint32(zero)
        for i in range(ROW):
            number, most = numbers[i], top - zero
            steps = np.rint(number * reciprocal)
            steps = steps if steps < most else most  # faster than `min`, which looks for NaN
            whole[i] = int32(steps + zero)
            left[row, i] = uint32(float32(number - steps * scale).view(uint32) + HALF_UP) >> 16
        if bits == 8:
            for i in range(ROW):
                codes[row, i] = whole[i]
        else:
            for i in range(ROW // 2):
                codes[row, i] = pairs[i] | pairs[i] >> 4


def _add_loop(bits: int, grids: ndarray, codes: ndarray, base: ndarray, out: ndarray) -> None:
    whole = np.empty(ROW, uint8)
    pairs = whole.view(uint16)
    for row in range(len(grids)):
        if bits == 8:
            for i in range(ROW):
                whole[i] = codes[row, i]
        else:
            for i in range(ROW // 2):
                pairs[i] = (codes[row, i] | codes[row, i] << 4) & 0x0F0F
        scale, zero = uint32(grids[row] & SCALE_BITS).view(float32), float32(grids[row] & ZERO_BITS)
        base_row = min(row, len(base) - 1)
        for i in range(ROW):
            out[row, i] = base[base_row, i] + (float32(whole[i]) - zero) * scale


# --------------------------------------------------------------------- several tensors at once

_STACKED = "uint32[:, ::1], uint8[:, :, ::1]"  # grids and codes of full rows, by tensor


def multiply_rows(bits: int, grids: ndarray, codes: ndarray) -> ndarray:
    """The inner products of all pairs of tensors, in float64. Within a row they are exact."""
    found = np.zeros((len(grids), len(grids)))
    _compile(_multiply_loop, _STACKED, "float64[:, ::1]")(bits, grids, codes, found)
    return found


def sum_rows(bits: int, grids: ndarray, codes: ndarray, factors: ndarray, out: ndarray) -> None:
    """Write sum(factor · tensor) into `out`."""
    _compile(_sum_loop, _STACKED, "float64[::1], float32[:, ::1]")(bits, grids, codes, factors, out)


def _multiply_loop(bits: int, grids: ndarray, codes: ndarray, out: ndarray) -> None:
    steps, scales = np.empty((len(grids), ROW), int16), np.empty(len(grids))
    for row in range(grids.shape[1]):
        for one in range(len(grids)):
            scales[one] = uint32(grids[one, row] & SCALE_BITS).view(float32)
            zero = int16(grids[one, row] & ZERO_BITS)
            if bits == 8:
                for i in range(ROW):
                    steps[one, i] = codes[one, row, i] - zero
            else:
                for i in range(ROW // 2):  # in another order, which is the same for all
                    steps[one, i] = (codes[one, row, i] & 0x0F) - zero
                    steps[one, i + ROW // 2] = (codes[one, row, i] >> 4) - zero
            for other in range(one + 1):
                total = int32(0)
                for i in range(ROW):
                    total = int32(total + steps[one, i] * steps[other, i])
                out[one, other] += total * scales[one] * scales[other]
                out[other, one] = out[one, other]


def _sum_loop(bits: int, grids: ndarray, codes: ndarray, factors: ndarray, out: ndarray) -> None:
    whole = np.empty(ROW, uint8)
    pairs = whole.view(uint16)
    for row in range(len(out)):
        for i in range(ROW):
            out[row, i] = 0
        for one in range(len(grids)):
            if bits == 8:
                for i in range(ROW):
                    whole[i] = codes[one, row, i]
            else:
                for i in range(ROW // 2):
                    pairs[i] = (codes[one, row, i] | codes[one, row, i] << 4) & 0x0F0F
            scale = uint32(grids[one, row] & SCALE_BITS).view(float32)
            zero, factor = float32(grids[one, row] & ZERO_BITS), float32(factors[one])
            for i in range(ROW):
                # in this order: scale · factor may overflow where the row is all zeros
                out[row, i] += (float32(whole[i]) - zero) * scale * factor
