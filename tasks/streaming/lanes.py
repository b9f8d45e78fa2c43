"""Reads one open file as a *lane*: a sequence of its chunks, with a cursor to resume from.

`stream.py` interleaves several lanes, so that a batch mixes distant places of the data even if the
files are sorted.
"""

from __future__ import annotations

import itertools
import math
import os
import pickle
import tempfile
from array import array
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.formats.reading import COMPRESSIONS
from dd_lightning.tasks.data.progress import ProgressLog
from dd_lightning.tasks.data.records import (
    BadSample,
    Chunks,
    Part,
    Record,
)

from .held_out import Slice

COMPRESSION_RATIO = 4  # about that of text; only paces a compressed file beside plain ones


class Cursor(NamedTuple):
    """Locates a lane's next record by its `Piece`, its index in that piece, and its byte offset."""

    piece: int = 0
    record: int = 0
    offset: int = 0


class Piece(NamedTuple):
    """A reader's part of one chunk, and the slice that is held out of it."""

    chunk: int
    part: Part
    held: Slice | None

    @property
    def width(self) -> float:
        """The piece's share of its chunk."""
        return float(self.part.end - self.part.start)


def pieces_of(part: Part, count: int, held: Slice | None) -> list[Piece]:
    """Return the pieces in a part of a file that has `count` chunks."""
    if count <= 1:
        return [Piece(0, part, held)] * count
    # The chunks are laid out in a shuffled order, so that every part of a sorted file is a fair
    # sample. The last chunk stays last.
    chunk_order = [*np.random.default_rng(count).permutation(count - 1).tolist(), count - 1]
    reads_only_held_out = held is not None and held.is_kept
    pieces = []
    for place in range(math.floor(part.start * count), math.ceil(part.end * count)):
        held_of_chunk = held if held is not None and place < held.reach else None
        if held_of_chunk is not None or not reads_only_held_out:
            inner = part.within(Fraction(place, count), Fraction(1, count))
            pieces.append(Piece(chunk_order[place], inner, held_of_chunk))
    return pieces


@dataclass(slots=True)
class Lane:
    """The pieces of one open file that a reader goes through in order.

    Args:
        share: the lane's share of the reader's epoch.
        shuffle: reorders the records of a piece, if given.
    """

    file: File
    chunks: Chunks
    pieces: list[Piece]
    share: float
    shuffle: Callable[[Iterator[Record]], Iterator[Record]] | None = None

    def records(
        self, start: Cursor, wanted: float = 0.0
    ) -> Generator[tuple[float, float, Cursor, Record], None, None]:
        """Yield (pace, progress in the lane, cursor, record), beginning at the cursor `start` and
        skipping ahead to the progress `wanted`.

        The lane with the lowest pace is read next. The pace equals the progress, except in a
        streamed file: there it comes from the record's offset, since the progress depends on
        buffering.
        """
        is_packed = self.file.has_suffix(*COMPRESSIONS)
        length = (self.file.size or 2**30) * (COMPRESSION_RATIO if is_packed else 1)
        total = sum(piece.width for piece in self.pieces)
        before = 0.0
        for number, piece in enumerate(self.pieces):
            width = piece.width / total
            if number >= start.piece and before + width >= wanted:
                for at, record in self._read(piece, start if number == start.piece else Cursor()):
                    done = before + width * record.done
                    pace = record.offset / length if self.chunks.access == "stream" else done
                    if done >= wanted:
                        yield pace, done, Cursor(number, at, record.offset), record
            before += width

    def _read(self, piece: Piece, start: Cursor) -> Iterator[tuple[int, Record]]:
        """Return a piece's records from `start` on, each with its index in the piece."""
        chunk, part, held = piece
        takes_all = part == Part() and (held is None or start.offset >= 2 * held.reach)
        can_seek = takes_all and self.chunks.can_jump and self.shuffle is None
        if start.offset and can_seek:
            return enumerate(self.chunks.read(chunk, part, start.offset), start.record)
        if held is None:
            records = self.chunks.read(chunk, part)
        elif self.chunks.access == "range":
            records = self.chunks.read(chunk, held.of_range(part))
        else:
            records = held.of_records(self.chunks.read(chunk, part))
        if self.shuffle is not None:
            records = self.shuffle(records)
        return itertools.islice(enumerate(records), start.record, None)


def shuffled_on_disk(records: Iterator[Record], seed: Sequence[int], most: int) -> Iterator[Record]:
    """Shuffle records through a temporary file, `most` bytes of them at a time. Each takes over the
    progress of the record whose place it gets."""
    rng = np.random.default_rng(seed)
    progress = ProgressLog("shuffling", "rows")
    # Each turn of this loop fills one file, because the inner loop consumes the same iterator.
    for first in records:
        starts = array("q", [0])
        dones = array("d")
        offsets = array("q")
        damage = []
        with tempfile.TemporaryFile() as spool:
            for record in itertools.chain([first], records):
                if isinstance(record.value, BadSample):
                    damage.append(record)
                    continue
                stored = pickle.dumps((record.name, record.size, record.value))
                starts.append(starts[-1] + spool.write(stored))
                dones.append(record.done)
                offsets.append(record.offset)
                progress.advance()
                if starts[-1] >= most:
                    break
            spool.flush()
            for at, done, offset in zip(rng.permutation(len(dones)), dones, offsets, strict=True):
                stored = os.pread(spool.fileno(), starts[at + 1] - starts[at], starts[at])
                name, size, value = pickle.loads(stored)
                yield Record(name, size, done, value, first.decode, offset=offset)
        yield from damage
