"""Holds out slices of the training files for validation, if the data has no validation set.

Which rows are held out follows from their place in a file, and from nothing random. So all learners
skip the same rows in training, and read just those for validation.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

from dd_lightning.tasks.data.files import (
    File,
    spread,
)
from dd_lightning.tasks.data.records import (
    BadSample,
    Chunks,
    Part,
    Record,
)

SHARE = Fraction(1, 20)  # of the training data is held out,
MAX_BYTES = 2**27  # up to about so much,
MAX_FILES = 64  # from at most so many files
MANY_STREAMS = 16  # of so many tars or compressed files, their first rows are a fair sample
_STEP = math.sqrt(2) - 1  # spreads rows as `Part.owns` does, and independently of it


class Slice(NamedTuple):
    """Describes which rows of one open file are held out for validation.

    Args:
        density: the fraction of the rows within `reach` that is held out.
        reach: how far the slice extends: in bytes for a stream, and otherwise in chunks, in the
            order of `pieces_of`.
        is_kept: True reads only the held-out rows, and False reads all other rows.
    """

    density: Fraction
    reach: int
    is_kept: bool

    def of_range(self, part: Part) -> Part:
        """Rescale `part` into a chunk's held-out end if `is_kept`, and otherwise into the rest."""
        border = 1 - self.density
        start, width = (border, self.density) if self.is_kept else (Fraction(0), border)
        return Part(start + part.start * width, start + part.end * width)

    def of_records(self, records: Iterator[Record]) -> Iterator[Record]:
        """Yield the held-out records if `is_kept`, and otherwise all the others. Further captions
        of a held-out image are held out too, up to an offset of twice `reach`."""
        density = float(self.density)
        held_numbers = set()
        for record in records:
            is_selected = (record.number - 1) * _STEP % 1 < density
            if record.offset < self.reach and is_selected:
                held_numbers.add(record.number)
            if record.offset >= 2 * self.reach:
                if self.is_kept:
                    return
                yield record
                continue
            is_held_out = record.number in held_numbers
            if isinstance(record.value, BadSample) or is_held_out == self.is_kept:
                yield record


@dataclass(frozen=True, slots=True)
class HeldOut:
    """Which rows of a source are held out. That depends on no seed and on no reader.

    Args:
        urls: the URLs of the files from which rows are held out.
        density: the fraction of each such file that is held out, up to the file's share of
            `MAX_BYTES`.
    """

    urls: frozenset[str]
    density: Fraction
    is_kept: bool = False

    @classmethod
    def of(cls, files: Sequence[File]) -> HeldOut:
        """Choose files from all over the sorted listing, so that each large folder has a slice."""
        chosen = spread(sorted(files, key=lambda file: file.name), MAX_FILES)
        density = min(Fraction(1, 4), SHARE * len(files) / len(chosen))
        return cls(frozenset(file.url for file in chosen), density)

    def slice(self, file: File, chunks: Chunks) -> Slice | None:
        """Return the slice that is held out of this file, or None if it has none."""
        if file.url not in self.urls:
            return None
        max_bytes = MAX_BYTES // len(self.urls)
        size = file.size or 0
        if chunks.access != "stream":
            share = min(Fraction(1), max_bytes / self.density / max(1, size))
            return Slice(self.density, math.ceil(share * chunks.count), self.is_kept)
        if len(self.urls) >= MANY_STREAMS and size and not chunks.has_paths:
            return Slice(Fraction(1), min(max_bytes, math.ceil(self.density * size)), self.is_kept)
        return Slice(self.density, int(max_bytes / self.density), self.is_kept)
