"""Chooses the step at which a Trainer lands when it skips steps to keep up with the run."""

from __future__ import annotations

from collections.abc import Iterable

NEAR = 10  # steps by which a Trainer may be off the run, so that it misses nothing


def landing(lag: int, intervals: Iterable[tuple[int, int]], size: int = 1) -> int:
    """Return how many of the `lag` steps by which a Trainer is behind it may skip.

    It still makes the steps that complete an interval, so that whatever is due there happens. Of
    those that lie far back, it makes only the latest.

    Args:
        intervals: pairs of a counter's present value, and the interval at which it is tested.
        size: by how much a step raises these counters.
    """
    skipped = lag
    for count, every in intervals:
        if every <= 0:
            continue
        reached = count + (lag + 1) * size
        multiple = reached // every * every
        earlier = multiple - every
        patience = 3 * NEAR if every > NEAR else 3 * NEAR // 2  # a Trainer's own come first
        if every >= NEAR and earlier > max(count, reached - patience * size):
            multiple = earlier
        if multiple > count:
            skipped = min(skipped, (multiple - count - 1) // size)
    return skipped


def with_tens(step: int, size: int = 1) -> list[tuple[int, int]]:
    """Return the intervals by which `step % 10 == 0` holds both before and after a step."""
    return [(step, 10), (step - size, 10)]
