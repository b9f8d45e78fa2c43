"""Places in a data set's endless order, and the hand of places that one learner reads.

Place p is number `p % size` of pass `p // size`. A pass is cut into one part for each data slot.
Only learners know which sample a place stands for, so a data set of any size is a few numbers here.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec

MOST_RANGES = 1024  # in a message
KEPT_RANGES = 16  # that a hand remembers behind the place to which it is trained

Number = Annotated[int, msgspec.Meta(ge=0, le=2**56)]
Range = tuple[Number, Number]
"""The first place, and the one behind the last."""
Ranges = Annotated[list[Range], msgspec.Meta(max_length=MOST_RANGES)]


class Deck(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A data set as it is dealt. Learners with equal decks share its passes.

    Attributes:
        name: a checksum of what the learner has seen of the data, and of the other fields.
        parts: the number of places in each part of a pass.
        in_order: the order has a meaning, so every learner gets the first places that are free.
        unit: what a place is, such as "samples".
    """

    name: Annotated[str, msgspec.Meta(max_length=32)]
    parts: Annotated[tuple[Number, ...], msgspec.Meta(min_length=1, max_length=MOST_RANGES * 8)]
    in_order: bool = False
    unit: Annotated[str, msgspec.Meta(max_length=32)] = "samples"

    @property
    def borders(self) -> list[int]:
        """Where each part begins within a pass, and then the size of a pass."""
        return [0, *itertools.accumulate(self.parts)]

    def first_hand(self, part: int) -> Hand:
        """Return the hand of a learner that has not heard from the syncer."""
        borders = self.borders
        home = (0, borders[-1]) if self.in_order else (borders[part], borders[part + 1])
        return Hand(borders[-1], [home], home[0])


def equal_parts(size: int, count: int) -> tuple[int, ...]:
    """Return the sizes of at most `count` parts, of which part k has every k-th of the places."""
    return tuple(len(range(part, size, count)) for part in range(min(count, size)))


def within_parts(ranges: Iterable[Range], borders: list[int]) -> Iterator[tuple[int, int, range]]:
    """Cut ranges at the borders of parts. Yield the pass, the part, and the places within that."""
    for start, stop in ranges:
        while start < stop:
            number, offset = divmod(start, borders[-1])
            part = bisect.bisect_right(borders, offset) - 1
            count = min(stop - start, borders[part + 1] - offset)
            yield number, part, range(offset - borders[part], offset - borders[part] + count)
            start += count


class Places:
    """A set of places, kept as the sorted edges of its ranges."""

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self._edges: list[int] = []
        for start, stop in ranges:
            self.add(start, stop)

    @property
    def ranges(self) -> list[Range]:
        """The ranges of the set, in ascending order."""
        return list(zip(self._edges[::2], self._edges[1::2], strict=True))

    def add(self, start: int, stop: int) -> None:
        self._paint(start, stop, is_inside=True)

    def remove(self, start: int, stop: int) -> None:
        self._paint(start, stop, is_inside=False)

    def _paint(self, start: int, stop: int, is_inside: bool) -> None:
        if start < stop:
            low = bisect.bisect_left(self._edges, start)
            high = bisect.bisect_right(self._edges, stop)
            opens = low % 2 != is_inside
            closes = high % 2 != is_inside
            self._edges[low:high] = [start] * opens + [stop] * closes

    def missing(self, start: int, stop: int) -> list[Range]:
        """Return the ranges between two places that are not in the set."""
        low = bisect.bisect_right(self._edges, start)
        high = bisect.bisect_left(self._edges, stop)
        edges = [start] * (low % 2 == 0) + self._edges[low:high] + [stop] * (high % 2 == 0)
        return list(zip(edges[::2], edges[1::2], strict=True)) if start < stop else []

    def first_missing(self, start: int) -> int:
        """Return the first place from `start` on that is not in the set."""
        index = bisect.bisect_right(self._edges, start)
        return self._edges[index] if index % 2 else start

    def coarsen(self, most: int) -> None:
        """Fill the lowest gaps, until the set has at most so many ranges."""
        del self._edges[1 : max(1, len(self._edges) - 2 * most + 1)]


class Hand(msgspec.Struct, forbid_unknown_fields=True):
    """The places that a data slot reads, in their order. A *count* is an index into that sequence.

    It has no end: behind its ranges it goes on through its home, pass after pass. So a learner
    never waits for the syncer, and one that reads only its home needs no record to be replayed.

    Attributes:
        size: the places in a pass.
        home: the ranges of a pass that no other learner reads unasked, its own part first.
        then: the place that follows the ranges, which lies in the home.
        first, end: the counts at which the ranges begin and end.
        trained: the count before which all places have reached a step.
    """

    size: Number
    home: Ranges
    then: Number
    ranges: Ranges = []
    first: Number = 0
    end: Number = 0
    trained: Number = 0

    def copy(self) -> Hand:
        return msgspec.structs.replace(self, ranges=list(self.ranges))

    @property
    def is_sound(self) -> bool:
        """Whether its numbers fit each other, which those of a message need not."""
        return (
            all(start < stop for start, stop in self.ranges)
            and self.end - self.first == sum(stop - start for start, stop in self.ranges)
            and all(start < stop <= self.size for start, stop in self.home)
            and any(start <= self.then % self.size < stop for start, stop in self.home)
            and self.first <= self.trained
        )

    @property
    def is_alone(self) -> bool:
        """Whether its home is the whole pass, since nobody else reads this data."""
        return sum(stop - start for start, stop in self.home) == self.size

    @property
    def pass_number(self) -> int:
        """The pass of the next place to be trained."""
        unread = self._between(self.trained, self.trained + 1)
        return (unread[0][0] if unread else self.then) // self.size

    def places(self, start: int, stop: int) -> list[Range]:
        """Return the places between two counts. Its ranges grow as far as that needs."""
        passes = (start - self.end) // sum(high - low for low, high in self.home) - KEPT_RANGES
        if passes > 0:  # only the last ones are remembered
            self.first = self.end + passes * sum(high - low for low, high in self.home)
            self.end = self.first
            self.ranges = []
            self.then += passes * self.size
        while self.end < stop:
            self._go_on(stop - self.end)
        return self._between(start, stop)

    def _between(self, start: int, stop: int) -> list[Range]:
        found = []
        count = self.first
        for low, high in self.ranges:
            if count >= stop:
                break
            if start < count + high - low and start < stop:
                found.append((low + max(0, start - count), min(high, low + stop - count)))
            count += high - low
        return found

    def _go_on(self, most: int) -> None:
        """Append up to so many places of the home."""
        offset = self.then % self.size
        index = next(at for at, (low, high) in enumerate(self.home) if low <= offset < high)
        left = self.home[index][1] - offset
        self.append(self.then, self.then + min(most, left))
        if most < left:
            self.then += most
        else:
            passes, index = divmod(index + 1, len(self.home))
            self.then += passes * self.size - offset + self.home[index][0]

    def append(self, start: int, stop: int) -> None:
        self.end += stop - start
        if self.ranges and self.ranges[-1][1] == start:
            start = self.ranges.pop()[0]
        self.ranges.append((start, stop))

    def cut(self, count: int) -> list[Range]:
        """Take out the ranges from a count on, and return them."""
        self.places(count, count)
        rest = self._between(count, self.end)
        self.ranges = self._between(self.first, count)
        self.end = max(count, self.first)
        return rest

    def train_to(self, count: int) -> None:
        """Move `trained` forward, and forget the oldest ranges."""
        self.trained = max(self.trained, count)
        self.places(self.trained, self.trained)
        while len(self.ranges) > KEPT_RANGES:
            old = self.ranges[: KEPT_RANGES + 1]
            if self.first + sum(stop - start for start, stop in old) > self.trained:
                break
            start, stop = self.ranges.pop(0)
            self.first += stop - start

    def follow(self, leased: Hand, drawn: int) -> bool:
        """Go on as the syncer's copy of this hand does, behind the places that are `drawn`.

        A lease that comes late may have places that were drawn meanwhile. These are left out.

        Returns:
            Whether that differs from how the hand would have gone on.
        """
        before = self.copy()
        leased = leased.copy()
        common = max(self.first, leased.first)
        read = Places(self.places(common, drawn))
        while (free := read.first_missing(leased.then)) > leased.then:
            leased._go_on(free - leased.then)
        self.cut(drawn)
        for start, stop in leased._between(common, leased.end):
            for unread in read.missing(start, stop):
                self.append(*unread)
        self.home = leased.home
        self.then = leased.then
        horizon = self.end + self.size
        return before.places(drawn, horizon) != self.copy().places(drawn, horizon)
