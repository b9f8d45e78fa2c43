"""One reader's records of a source: mixed, endless, and resumable from a few numbers.

Each epoch takes the reader's files in a new order, in groups. The files of a group are read side by
side, in lanes that all end together; where files are few, each has several lanes. The records are
then shuffled in windows. The order depends on the files, the part and the settings alone. To go on
at a position, its window is read again, and each lane's chunk up to there.

With one lane this is the sequential order.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import math
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dd_lightning.tasks.data.files import (
    with_sizes,
)
from dd_lightning.tasks.data.records import (
    Opener,
    Part,
    Record,
    open_chunks,
)

from .held_out import HeldOut
from .lanes import Cursor, Lane, pieces_of, shuffled_on_disk
from .shares import Source

log = logging.getLogger(__name__)
LANES = 16  # of a source,
MIXTURE_LANES = 64  # and of all components of a mixture together
FEW_LANES = 8  # fewer mix too little, so that a small source is shuffled on disk
SHUFFLE_BYTES = 2**27
LANES_MEMORY = 3  # times `Mixing.memory_bytes`, for all open lanes
DISK_BYTES = 2**31  # of the temporary files of a group
_FILES, _CHUNKS, _RECORDS, _ON_DISK = range(4)  # separate random streams


class Mixing(NamedTuple):
    """The limits on how thoroughly a stream shuffles its records.

    Args:
        lanes: the number of places in the files whose records are interleaved.
        memory_bytes: the size at which the shuffle buffer is full, however few records it has.
        is_thorough: tables of paths and small sources are shuffled whole, through a temporary
            file, and the sequences of long documents are spread.
    """

    lanes: int = 1
    memory_bytes: int = SHUFFLE_BYTES
    is_thorough: bool = False


class Position(NamedTuple):
    """Where a shuffled window of records begins in the data, and how many have been taken from it.

    Args:
        file: the number of the group of files, in the epoch's order.
        chunk, record: the place of the window's first record in its lane.
        lanes: the `Cursor` of each lane; it may be empty, as at a group's start.
    """

    epoch: int = 0
    file: int = 0
    chunk: int = 0
    record: int = 0
    taken: int = 0
    lanes: Sequence[Sequence[int]] = ()

    def plain(self) -> list[Any]:
        """Return the position as plain lists, for a checkpoint."""
        return [*self[:5], [list(cursor) for cursor in self.lanes]]


class Item(NamedTuple):
    """A record, with the `position` from which a stream would yield it first.

    Args:
        progress: the epochs read up to and including this record, measured in bytes of the files.
        span: the epochs before and after this record, for the account of the data. Unlike
            `progress`, by which a reader finds its place, it counts each record by its size.
    """

    record: Record
    position: Position
    progress: float
    span: tuple[float, float] = (0.0, 0.0)


class RecordStream:
    """The records of one part of a source.

    Args:
        part: the interval of the source to read, which lies within `source.part`.
        window: the number of records that are shuffled together.
        held_out: selects either the training or the held-out rows. None reads all rows.
    """

    pieces = 1  # values of `Position.epoch` in one pass over the reader's share

    def __init__(
        self,
        source: Source,
        part: Part,
        opener: Opener,
        seed: int,
        window: int,
        mixing: Mixing = Mixing(),  # noqa: B008 (a tuple)
        held_out: HeldOut | None = None,
    ) -> None:
        self.source = source
        self.mixing = mixing
        self._part = part
        self._held_out = held_out
        self._opener = opener
        self._window = window
        self._seed = [seed, int(part.start * 2**62)]  # no two readers shuffle alike
        self.files, self._shares = source.files_in(part)
        self._groups = math.ceil(len(self.files) / mixing.lanes)
        self._warned: set[str] = set()

    def items(self, start: Position, epochs: int | None = None) -> Generator[Item, None, None]:
        """Yield records from `start` until `epochs` epochs are read, or forever if it is None.

        An epoch without records also ends the stream.
        """
        while epochs is None or start.epoch < epochs:
            is_whole_epoch = not any(start[1:])
            is_empty = True
            progress_before = None
            with closing(self._stored(start)) as stored:
                while window := self._take(stored):
                    is_empty = False
                    origin = window[0].position
                    progress_after = window[-1].progress
                    if progress_before is None:  # the first window that this epoch reads
                        begin = self._progress_at(window[0])
                        progress_before = window[0].progress
                    else:
                        begin = progress_before
                    order = self._order(len(window), _RECORDS, *origin[:4])
                    # The window's progress is divided among its records: by their sizes for `span`,
                    # and evenly for `progress`.
                    sizes = np.cumsum([0, *(window[index].record.size or 1 for index in order)])
                    borders = (begin + (progress_after - begin) * sizes / sizes[-1]).tolist()
                    for taken in range(start.taken, len(window)):
                        gained = (progress_after - progress_before) * (taken + 1) / len(window)
                        progress = progress_before + gained
                        position = Position(*origin[:4], taken, origin.lanes)
                        span = borders[taken], borders[taken + 1]
                        yield Item(window[order[taken]].record, position, progress, span)
                    start = start._replace(taken=0)
                    progress_before = progress_after
                    window.clear()  # before the next one is read
            if is_whole_epoch and is_empty:
                return
            start = Position(start.epoch + 1)

    def position_at(self, progress: float) -> Position:
        """Return the position after `progress` epochs, reading only the chunks around it."""
        epoch = int(progress)
        rest = progress % 1
        order = self._order(len(self.files), _FILES, epoch)
        ends = np.cumsum(self._shares[order])[self._first_file(np.arange(self._groups) + 1) - 1]
        group = min(int(np.searchsorted(ends, rest, "right")), self._groups - 1)
        with closing(self._stored(Position(epoch, group), progress)) as stored:
            return next((item.position for item in stored), Position(epoch + 1))

    def progress_before(self, epoch: int, group: int) -> float:
        """Return the epochs that have been read when this group of files begins."""
        order = self._order(len(self.files), _FILES, epoch)
        return epoch + float(self._shares[order[: self._first_file(group)]].sum())

    def _progress_at(self, item: Item) -> float:
        """Return the epochs before a stored record. Within a group, that includes the record."""
        at = item.position
        if any(cursor[0] or cursor[1] for cursor in at.lanes):
            return item.progress
        return self.progress_before(at.epoch, at.file)

    def _first_file(self, group: Any) -> Any:
        """Return the index at which a group of files begins; `group` may be an array of groups."""
        return group * len(self.files) // self._groups

    def _stored(self, start: Position, wanted: float = 0.0) -> Generator[Item, None, None]:
        """Yield the records from `start` to the end of its epoch, before the shuffle buffer.

        `wanted` is a place in the data, measured in epochs. If it lies ahead, reading jumps there.
        """
        order = self._order(len(self.files), _FILES, start.epoch)
        progress = self.progress_before(start.epoch, start.file)
        for group in range(start.file, self._groups):
            group_files = order[self._first_file(group) : self._first_file(group + 1)]
            with ExitStack() as stack:
                yield from self._merged(
                    self._lanes(group_files, start.epoch, stack), start, progress, wanted
                )
            progress += float(self._shares[group_files].sum())
            start = Position(start.epoch, group + 1)

    def _lanes(self, own: np.ndarray, epoch: int, stack: ExitStack) -> list[Lane]:
        """Open a group's files, and give each a number of lanes that suits its size."""
        lanes = []
        total = float(self._shares[own].sum())
        numbers = self.files[own].tolist()
        files = with_sizes([self.source.files[number] for number in numbers])
        for number, file, share in zip(numbers, files, self._shares[own].tolist(), strict=True):
            chunks = stack.enter_context(open_chunks(self._opener, file))
            held = None if self._held_out is None else self._held_out.slice(file, chunks)
            part = self.source.part_of(number, self._part, chunks.count)
            pieces = pieces_of(part, chunks.count, held)
            pieces = [pieces[index] for index in self._order(len(pieces), _CHUNKS, epoch, number)]
            count = min(len(pieces), max(1, round(self.mixing.lanes * share / total)))
            share_per_width = share / (sum(piece.width for piece in pieces) or 1)
            for index in range(count):
                lane_pieces = pieces[index::count]
                lane_share = share_per_width * sum(piece.width for piece in lane_pieces)
                lanes.append(Lane(file, chunks, lane_pieces, lane_share))
        if not self.mixing.is_thorough:
            return lanes
        has_few_lanes = len(lanes) < min(FEW_LANES, max(2, self.mixing.lanes))
        is_worth_shuffling = self.source.is_small and has_few_lanes
        for index, lane in enumerate(lanes):
            if lane.chunks.has_paths or (is_worth_shuffling and lane.chunks.access != "range"):
                seed = [*self._seed, _ON_DISK, epoch, index]
                most = DISK_BYTES // len(lanes)
                lane.shuffle = partial(shuffled_on_disk, seed=seed, most=most)
        return lanes

    def _merged(
        self, lanes: list[Lane], start: Position, progress: float, wanted: float
    ) -> Iterator[Item]:
        """Yield the records of a group, always from the lane that is furthest behind."""
        cursors = [Cursor(*lane) for lane in start.lanes] or [Cursor(start.chunk, start.record)]
        cursors += [Cursor()] * (len(lanes) - len(cursors))
        dones = [0.0] * len(lanes)
        # A heap with each lane's next record: its pace, the lane's index and progress, the record,
        # and the lane's further records.
        heads: list[tuple[float, int, float, Record, Iterator[Any]]] = []

        def advance(index: int, records: Iterator[Any]) -> float:
            """Push the next record of lane `index` onto the heap `heads`, if there is one.

            Return the share of that lane that has been read, which is 1 at its end.
            """
            end = (0.0, 1.0, Cursor(len(lanes[index].pieces)), None)
            pace, done, cursors[index], record = next(records, end)
            if record is not None:
                heapq.heappush(heads, (pace, index, done, record, records))
            return float(done)

        for wave in self._waves(lanes):
            share = sum(lanes[index].share for index in wave)
            with ExitStack() as stack:
                for index in wave:
                    is_begun = any(cursors[index]) or wanted > progress
                    records = lanes[index].records(cursors[index], (wanted - progress) / share)
                    advanced = advance(index, stack.enter_context(closing(records)))
                    dones[index] = advanced if is_begun else 0
                reached = progress + sum(lanes[index].share * dones[index] for index in wave)
                while heads:
                    _, index, done, record, rest = heapq.heappop(heads)
                    reached += lanes[index].share * (done - dones[index])
                    dones[index] = done
                    (piece, at, _) = cursors[index]
                    position = Position(start.epoch, start.file, piece, at, 0, tuple(cursors))
                    yield Item(record, position, reached)
                    advance(index, rest)
            progress += share

    def _waves(self, lanes: list[Lane]) -> list[range]:
        """Group the lanes into waves that are read together: one wave, if all fit into memory."""
        needed = sum(lane.chunks.memory_bytes for lane in lanes)
        count = min(len(lanes), 1 + needed // (LANES_MEMORY * self.mixing.memory_bytes))
        if count > 1 and len(lanes) // count < FEW_LANES:
            self._warn(
                "rows are stored in large groups, so it mixes only %d of them", len(lanes) // count
            )
        return [range(index, len(lanes), count) for index in range(count)]

    def _take(self, items: Iterator[Item]) -> list[Item]:
        """Fill the shuffle buffer, up to its limits in records and in bytes."""
        window = []
        size = 0
        for item in itertools.islice(items, self._window):
            window.append(item)
            size += item.record.size
            if size >= self.mixing.memory_bytes:
                message = (
                    "task.data.shuffle_buffer is %d, but only %d samples are shuffled together"
                )
                self._warn(message, self._window, len(window))
                break
        return window

    def _warn(self, what: str, *numbers: int) -> None:
        if self._window > 1 and what not in self._warned:
            self._warned.add(what)
            log.warning(
                "data: %s: %s; raise task.data.shuffle_bytes (%d) if memory allows",
                self.source.name,
                what % numbers,
                self.mixing.memory_bytes,
            )

    def _order(self, count: int, *key: int) -> np.ndarray:
        """Return a permutation that depends only on this reader's seed and on `key`."""
        if count == 1:
            return np.zeros(1, dtype=np.int64)
        return np.random.default_rng([*self._seed, *key]).permutation(count)
