"""One reader's records of a source: shuffled, endless, and resumable from five numbers.

Each epoch reads the reader's files in a new order, and the chunks of each file in a new order.
Records are then shuffled in windows. The order depends on the files, the part and the seed alone.
To go on at a position, its window is read again, and its chunk from the beginning; nothing earlier.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Generator, Iterator
from contextlib import closing
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from dd_lightning.tasks.data.records import Opener, Part, Record, open_chunks

from .sources import Source

WINDOW_BYTES = 2**27  # a window ends at this size, however few records it has
_FILES, _CHUNKS, _RECORDS = range(3)  # separate random streams


class Position(NamedTuple):
    """Where a window begins (file and chunk count in the epoch's order), and how many of its
    records have been taken."""

    epoch: int = 0
    file: int = 0
    chunk: int = 0
    record: int = 0
    taken: int = 0


class Item(NamedTuple):
    """A record; a stream that starts at `position` gives it first.

    Args:
        progress: epochs read with it, by the bytes of the files.
    """

    record: Record
    position: Position
    progress: float


class RecordStream:
    """The records of one part of a source.

    Args:
        part: of the source's line; within `source.part`.
        window: records that are shuffled together.
    """

    def __init__(self, source: Source, part: Part, opener: Opener, seed: int, window: int) -> None:
        self.source, self._opener, self._window = source, opener, window
        self._seed = [seed, int(part.start * 2**62)]  # no two readers shuffle alike
        borders, length = source.borders, int(source.borders[-1])
        self._part = Part(part.start * length, part.end * length)
        start, end = self._part
        first = int(np.searchsorted(borders, math.floor(start), "right")) - 1
        self.files = np.arange(first, int(np.searchsorted(borders, math.ceil(end))))
        own = np.diff(
            borders[first : self.files[-1] + 2].astype(float).clip(float(start), float(end))
        )
        self._shares = own / own.sum()

    def items(self, start: Position, epochs: int | None = None) -> Generator[Item, None, None]:
        """From `start` on, without end or until `epochs` are read; or until one has no record."""
        while epochs is None or start.epoch < epochs:
            is_whole, is_empty, before = not any(start[1:]), True, None
            with closing(self._stored(start)) as stored:
                while window := _take(stored, self._window):
                    is_empty = False
                    at, last = window[0].position, window[-1].progress
                    before = window[0].progress if before is None else before
                    order = self._order(len(window), _RECORDS, *at[:4])
                    for taken in range(start.taken, len(window)):
                        progress = before + (last - before) * (taken + 1) / len(window)
                        yield Item(window[order[taken]].record, Position(*at[:4], taken), progress)
                    start, before = start._replace(taken=0), last
            if is_whole and is_empty:
                return
            start = Position(start.epoch + 1)

    def position_at(self, progress: float) -> Position:
        """Where so many epochs have been read. Only the chunk in which that lies is read."""
        epoch, rest = int(progress), progress % 1
        order = self._order(len(self.files), _FILES, epoch)
        ends = np.cumsum(self._shares[order])
        file = min(int(np.searchsorted(ends, rest, "right")), len(order) - 1)
        with closing(self._stored(Position(epoch, file), progress)) as stored:
            found = next((item.position for item in stored if item.progress >= progress), None)
        return found or Position(epoch + 1)

    def progress_before(self, epoch: int, file: int) -> float:
        """The epochs that have been read when this file of an epoch's order begins."""
        order = self._order(len(self.files), _FILES, epoch)
        return epoch + float(self._shares[order[:file]].sum())

    def _stored(self, start: Position, wanted: float = 0.0) -> Generator[Item, None, None]:
        """The rest of an epoch before shuffling, without chunks that end before `wanted`."""
        epoch, first_file, first_chunk, first_record, _ = start
        order = self._order(len(self.files), _FILES, epoch)
        progress = self.progress_before(epoch, first_file)
        for file in range(first_file, len(order)):
            number, share = int(self.files[order[file]]), float(self._shares[order[file]])
            with open_chunks(self._opener, self.source.files[number]) as opened:
                own = self._chunks(number, opened.count, epoch)
                for chunk, (index, part, width) in enumerate(own):
                    if chunk >= first_chunk and progress + share * width >= wanted:
                        numbered = enumerate(opened.read(index, part))
                        for at, record in itertools.islice(numbered, first_record, None):
                            done = progress + share * width * record.done
                            yield Item(record, Position(epoch, file, chunk, at), done)
                        first_record = 0
                    progress += share * width
            first_chunk = first_record = 0

    def _chunks(self, number: int, count: int, epoch: int) -> list[tuple[int, Part, float]]:
        """Our chunks of a file in an epoch's order: number, our part, its share of our parts."""
        start, end = (Fraction(int(at)) for at in self.source.borders[number : number + 2])
        part = self._part.within(start, end - start)
        if count <= 1:
            return [(0, part, 1.0)] * count
        # On the line the chunks lie shuffled, so that every part of a sorted file is a fair sample;
        # the last stays last, so that what is held out of a single text is its end.
        on_line = [*np.random.default_rng(count).permutation(count - 1).tolist(), count - 1]
        own = []
        for place in range(math.floor(part.start * count), math.ceil(part.end * count)):
            inner = part.within(Fraction(place, count), Fraction(1, count))
            width = (inner.end - inner.start) / count / (part.end - part.start)
            own.append((on_line[place], inner, float(width)))
        return [own[index] for index in self._order(len(own), _CHUNKS, epoch, number)]

    def _order(self, count: int, *key: int) -> np.ndarray:
        if count == 1:
            return np.zeros(1, dtype=np.int64)
        return np.random.default_rng([*self._seed, *key]).permutation(count)


def _take(items: Iterator[Item], count: int) -> list[Item]:
    window, size = [], 0
    for item in itertools.islice(items, count):
        window.append(item)
        if (size := size + item.record.size) >= WINDOW_BYTES:
            break
    return window
