"""Float32 numbers as whole numbers of 8 or 4 bits, and back.

Numbers are taken in rows of `ROW`. Each row has a *grid*: equal steps from its least number to its
greatest, one of them exactly at zero. A number becomes the *code* of the nearest step:

    number ≈ scale · (code − zero)

A grid takes 32 bits: `scale` as a float32, with `zero` in place of its lowest byte. So the scale
has 16 significant bits and the product is exact: every processor decodes the same bits. Two codes
of 4 bits share a byte, the first in its lower half.

Rounding and decoding are here twice, with the same results. `PLAIN` is NumPy, and needs no
preparation. The compiled ones pass over memory once and are several times as fast, but take a
second to load. More compiled loops merge tensors without decoding them, and copy short runs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import FunctionType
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
    _compile(_copy_loop, _RUNS)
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
def _compile(loop: Callable[..., None], *arrays: str, fuses: bool = False) -> Callable[..., None]:
    """One of the loops below as machine code. Other threads go on while it runs.

    They check no bounds: rows must be full, and as many in every array.

    Args:
        fuses: round a product and the sum that takes it only once.
    """
    import numba

    if fuses:  # numba's cache tells functions apart by their names, and not by their options
        loop = FunctionType(loop.__code__, loop.__globals__)
        loop.__qualname__ += "_fused"
    types = f"void(int64, {', '.join(arrays)})"
    options = {"nogil": True, "error_model": "numpy", "fastmath": fuses and {"contract"}}
    try:
        return numba.njit(types, cache=True, **options)(loop)
    except Exception:  # no folder takes the cache, or a crash tore its file: compile without it
        return numba.njit(types, **options)(loop)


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


def multiply_rows(
    bits: int, grids: ndarray, codes: ndarray, widths: ndarray, owners: ndarray
) -> ndarray:
    """The inner products of all pairs of tensors, in float64. Within a row they are exact.

    Args:
        widths: how many codes of each row count.
        owners: to which matrix of the result each row adds, in ascending order.
    """
    found = np.zeros((owners[-1] + 1, len(grids), len(grids)))
    multiply = _compile(_multiply_loop, _STACKED, "int64[::1], int64[::1], float64[:, :, ::1]")
    multiply(bits, grids, codes, widths, owners, found)
    return found


def sum_rows(
    bits: int, grids: ndarray, codes: ndarray, factors: ndarray, out: ndarray, fuses: bool = False
) -> None:
    """Write sum(factor · tensor) into `out`. It is summed in order, in the dtype of `factors`."""
    arrays = f"{factors.dtype}[::1], float32[:, ::1]"
    _compile(_sum_loop, _STACKED, arrays, fuses=fuses)(bits, grids, codes, factors, out)


def _multiply_loop(
    bits: int, grids: ndarray, codes: ndarray, widths: ndarray, owners: ndarray, out: ndarray
) -> None:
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
            if bits == 8:
                steps[one, widths[row] :] = 0
            elif widths[row] < ROW:
                steps[one, (widths[row] + 1) // 2 : ROW // 2] = 0
                steps[one, (widths[row] + ROW) // 2 :] = 0
            for other in range(one + 1):
                total = int32(0)
                for i in range(ROW):
                    total = int32(total + steps[one, i] * steps[other, i])
                out[owners[row], one, other] += total * scales[one] * scales[other]
                out[owners[row], other, one] = out[owners[row], one, other]


def _sum_loop(bits: int, grids: ndarray, codes: ndarray, factors: ndarray, out: ndarray) -> None:
    whole = np.empty(ROW, uint8)
    pairs = whole.view(uint16)
    total = np.empty(ROW, factors.dtype)
    for row in range(len(out)):
        for i in range(ROW):
            total[i] = 0
        for one in range(len(grids)):
            if bits == 8:
                for i in range(ROW):
                    whole[i] = codes[one, row, i]
            else:
                for i in range(ROW // 2):
                    pairs[i] = (codes[one, row, i] | codes[one, row, i] << 4) & 0x0F0F
            scale = uint32(grids[one, row] & SCALE_BITS).view(float32)
            zero, factor = float32(grids[one, row] & ZERO_BITS), factors[one]
            for i in range(ROW):
                # in this order: scale · factor may overflow where the row is all zeros
                total[i] += (float32(whole[i]) - zero) * scale * factor
        for i in range(ROW):
            out[row, i] = total[i]


# --------------------------------------------------------------------- short runs

_RUNS = "uint8[::1], uint8[::1], int64[:, ::1]"


def copy_runs(source: ndarray, target: ndarray, runs: ndarray, unit: int = 1) -> None:
    """Copy between contiguous arrays.

    Args:
        runs: a row for each, with its start in `source`, its start in `target`, and its length.
        unit: the bytes in which those are counted.
    """
    source, target = source.reshape(-1).view(uint8), target.reshape(-1).view(uint8)
    if _compiled.cache_info().currsize:
        _compile(_copy_loop, _RUNS)(unit, source, target, runs)
        return
    for start, place, length in (unit * runs).tolist():
        target[place : place + length] = source[start : start + length]


def _copy_loop(unit: int, source: ndarray, target: ndarray, runs: ndarray) -> None:
    for run in range(len(runs)):
        given = source[unit * runs[run, 0] :][: unit * runs[run, 2]]
        room = target[unit * runs[run, 1] :][: unit * runs[run, 2]]
        for i in range(min(len(given), len(room))):
            room[i] = given[i]
