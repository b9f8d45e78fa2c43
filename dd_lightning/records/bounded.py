"""Collections whose size does not grow with the age of a run."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

Clock = Callable[[float], float]  # converts a time of the event log

MOST_ROWS = 2048  # of a curve of the whole run
MOST_OWN_ROWS = 256  # of a learner's own curve, and of the spans in its lane

# How two neighbouring rows become one. The earlier one weighs `weight` times as much as the later.
RULES: dict[str, Callable[[Any, Any, int], Any]] = {
    "last": lambda earlier, later, weight: later,
    "mean": lambda earlier, later, weight: tuple(
        (weight * a + b) / (weight + 1) for a, b in zip(earlier, later, strict=True)
    ),
    # rows of a time and the parts of a duration
    "longest": lambda earlier, later, weight: max(earlier, later, key=lambda row: sum(row[1:])),
    # rows of an interval's start and end, and two amounts
    "sum": lambda a, b, weight: (min(a[0], b[0]), max(a[1], b[1]), a[2] + b[2], a[3] + b[3]),
}


class Downsampled[Row: tuple[Any, ...]](list[Row]):
    """A curve of at most `most` rows of numbers, which cover all that were added evenly.

    Up to that number it holds every row. Whenever it is full, its resolution is halved.

    Args:
        most: an even number.
        rule: one of `RULES`.
        added: how many rows were added.
        stride: how many of them each row stands for; the last may stand for fewer.
    """

    def __init__(self, most: int, rule: str, added: int = 0, stride: int = 1) -> None:
        self.most = most
        self.rule = rule
        self.added = added
        self.stride = stride

    def add(self, row: Row) -> None:
        """Take the next row."""
        combine = RULES[self.rule]
        if filled := self.added % self.stride:
            self[-1] = combine(self[-1], row, filled)
        else:
            if len(self) == self.most:
                self[:] = [combine(a, b, 1) for a, b in zip(self[::2], self[1::2], strict=True)]
                self.stride *= 2
            self.append(row)
        self.added += 1


Curve = Downsampled[tuple[float, float]]  # time and value


def retimed[Rows: list[Any]](rows: Rows, clock: Clock, columns: int = 1) -> Rows:
    """Return a copy of a curve whose first `columns`, which are times, follow another clock."""
    result = copy.copy(rows)
    result[:] = [(*map(clock, row[:columns]), *row[columns:]) for row in rows]
    return result


def retimed_each[Rows: list[Any]](curves: dict[str, Rows], clock: Clock) -> dict[str, Rows]:
    """Return `retimed` of each learner's curve. A defaultdict stays one."""
    result = copy.copy(curves)
    for learner, rows in curves.items():
        result[learner] = retimed(rows, clock)
    return result


def drop_oldest[Value](items: dict[Any, Value], keep: int) -> list[Value]:
    """Remove all but the `keep` entries that were inserted last, and return the removed values."""
    return [items.pop(next(iter(items))) for _ in range(len(items) - keep)]
