"""Where a Trainer lands when it skips steps to keep up with the run, and what those count."""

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


class Period:
    """Finds the short period of something that a script does in some batches, as a GAN does."""

    def __init__(self) -> None:
        self._counts: dict[int, dict[int, float]] = {size: {} for size in range(1, 2 * NEAR + 1)}

    def saw(self, batch: int, count: float) -> None:
        """Record how often it was done in the step that has ended with this batch of an epoch."""
        self._counts = {
            size: counts
            for size, counts in self._counts.items()
            if counts.setdefault(batch % size, count) == count
        }

    def count_at(self, batch: int, mean: float) -> float:
        """Return how often it is due at this batch, or `mean` if no period says so."""
        size = min(self._counts, default=0)
        return self._counts[size].get(batch % size, mean) if size else mean
