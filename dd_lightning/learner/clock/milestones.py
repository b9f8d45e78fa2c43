"""Finds the steps at which a script changes its course, so that a Trainer skips none of them.

A *milestone* is a step at which a test such as `global_step == 500` or `global_step < 500` changes
its outcome. A Trainer that falls behind makes a *watched* step: there its count is an integer
that notes what it is compared with. It looks again after each milestone, since another branch of
the script may have other tests. A test such as `global_step % 64 == 0` gives an interval, which
counts as the Trainer's own intervals do. A Trainer that keeps pace is never watched.
"""

from __future__ import annotations

import contextlib
import math
import operator
from collections.abc import Callable, Iterator, Sequence
from itertools import batched, chain
from numbers import Real
from typing import Any, Self

from torch.utils._pytree import tree_iter, tree_map_only

from dd_lightning.learner.clock.landing import NEAR
from dd_lightning.learner.group import Group

MOST_LOOKS = 8  # a test such as `global_step >= self.next_log` has a new milestone at each look
MOST_STEPS = 1e12  # a higher bound stands for never


class Milestones:
    """The milestones ahead of one Trainer, as counts at the beginning of a step.

    Args:
        group: the learner's ranks. All make the same calls, and get the milestones of each.
    """

    def __init__(self, group: Group | None) -> None:
        self._group = group
        self._counts: set[int] = set()
        self._intervals: set[tuple[int, ...]] = set()  # what is added to the count, and the divisor
        self._is_look_due = True
        self._is_watched = False  # the present step
        self.looks = 0
        self.origin: int | None = None  # the count with which the watched step has begun
        self.passed = 0.0  # the highest number of a comparison that was not above the count

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (None,)

    def steps_before(self, count: int, size: int = 1) -> float:
        """Return how many steps may be skipped from this count on, if each raises it by `size`."""
        ahead = ((own - count) // size for own in self._counts if own >= count)
        return 0 if self._is_look_due else min(ahead, default=math.inf)

    def intervals(self, count: int, size: int = 1) -> list[tuple[int, int]]:
        """Return the script's intervals for `landing`, from the step that begins with `count`."""
        return [(count - size + shift, every) for shift, every in self._intervals]

    def look_again(self) -> None:
        """Have the next step watched, since it runs hooks that the earlier ones did not."""
        self._is_look_due = True

    def is_at(self, count: int, size: int = 1) -> bool:
        """Return whether the step that begins with this count is a milestone."""
        return any(count <= own < count + size for own in self._counts)

    def is_of_interest(self, count: int, size: int) -> bool:
        """Return whether that step is a milestone, or is due to be watched."""
        return self._is_look_due or self.is_at(count, size)

    @contextlib.contextmanager
    def step(
        self, owner: Any, name: str, size: int, may_look: bool, goes_on: bool = False
    ) -> Iterator[None]:
        """Wrap the hooks of a step. The count is this attribute of `owner`.

        A milestone itself is not watched, since scripts tend to store its number.

        Args:
            goes_on: these are the hooks of a further batch that the last step accumulates.
        """
        count = getattr(owner, name)
        if not goes_on:
            self._is_watched = False
            if self.is_at(count, size):
                self._is_look_due = self.looks < MOST_LOOKS
            elif self._is_look_due and may_look:
                self._is_look_due = False
                self._is_watched = True
                self.looks += 1
        if self._is_watched:
            self.origin = count
            setattr(owner, name, WatchedCount(count, self))
        try:
            yield
            if self.origin is not None and self._group is not None:
                self._share(self._group)
        finally:
            self.origin = None
            self._counts = {own for own in self._counts if own >= count + size}
            setattr(owner, name, int(getattr(owner, name)))

    def _share(self, group: Group) -> None:
        """A script may test the step on one rank only, and the ranks must skip alike."""
        self._counts = set(_of_all_ranks(group, list(self._counts)))
        numbers = _of_all_ranks(group, list(chain.from_iterable(self._intervals)))
        self._intervals = set(batched(numbers, 2))

    def note(self, count: int, bound: float) -> None:
        """Note the steps on both sides of a number with which this count was compared."""
        if self.origin is not None and bound <= count:
            self.passed = max(self.passed, bound)
        elif self.origin is not None and bound < MOST_STEPS:
            near = range(math.ceil(bound) - 1, math.floor(bound) + 2)
            self._counts.update(self.origin + own - count for own in near)

    def note_interval(self, count: int, every: int) -> None:
        """Note the steps at which this count will be a multiple of `every`, unless that is so short
        that a slow learner could not make them all."""
        if self.origin is not None and NEAR < every < MOST_STEPS:
            self._intervals.add(((count - self.origin) % every, every))


def _of_all_ranks(group: Group, numbers: Sequence[int]) -> list[int]:
    """Return the numbers of each rank in turn. None of them is negative."""
    most = max(size for (size,) in group.all_gather([len(numbers)]))
    rows = group.all_gather([*numbers, *[-1] * (most + 1 - len(numbers))])
    return [number for row in rows for number in row if number >= 0]


def _noting(compare: Callable[[Any, Any], Any]) -> Callable[[WatchedCount, Any], Any]:
    def method(self: WatchedCount, other: Any) -> Any:
        if isinstance(other, Real) and not isinstance(other, WatchedCount):
            self.was_compared(float(other))
        return compare(int(self), other)

    return method


class WatchedCount(int):
    """A count that tells its milestones of comparisons, also after a sum or a difference."""

    milestones: Milestones

    def __new__(cls, count: int, milestones: Milestones) -> Self:
        self = super().__new__(cls, count)
        self.milestones = milestones
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)

    def __add__(self, other: Any) -> Any:
        total = int(self) + other
        is_watched = type(other) is int and self.milestones.origin is not None
        return WatchedCount(total, self.milestones) if is_watched else total

    def __sub__(self, other: Any) -> Any:
        return self + -other if type(other) is int else int(self) - other

    def __mod__(self, other: Any) -> Any:
        if type(other) is not int or self.milestones.origin is None:
            return int(self) % other
        remainder = WatchedRemainder(int(self) % other, self.milestones)
        remainder.division = int(self), other
        return remainder

    def was_compared(self, bound: float) -> None:
        """Tell the milestones of a comparison with this number."""
        self.milestones.note(int(self), bound)

    __radd__ = __add__
    __hash__ = int.__hash__
    __eq__ = _noting(operator.eq)
    __ne__ = _noting(operator.ne)
    __lt__ = _noting(operator.lt)
    __le__ = _noting(operator.le)
    __gt__ = _noting(operator.gt)
    __ge__ = _noting(operator.ge)


class WatchedRemainder(WatchedCount):
    """The result of `count % divisor`. A comparison of it tells the milestones of an interval."""

    division: tuple[int, int]  # the count and its divisor

    def __bool__(self) -> bool:
        return bool(self != 0)

    def was_compared(self, bound: float) -> None:
        count, every = self.division
        if 0 <= bound < every:
            self.milestones.note_interval(count - int(bound), every)


def with_plain_counts(value: Any) -> Any:
    """Return a checkpoint's entry without watched counts, which `weights_only` would not load."""
    has_any = any(isinstance(leaf, WatchedCount) for leaf in tree_iter(value))
    return tree_map_only(WatchedCount, int, value) if has_any else value
