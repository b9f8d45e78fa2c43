"""Shards a source's files among readers that never talk to each other.

The files lie end to end on the interval [0, 1), and each reader takes a `Part` of that interval. A
part may begin and end inside a file, so a single large file can feed many readers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property

import numpy as np
import xxhash

from dd_lightning.tasks.data.fetch import PIPE, open_file
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    MAX_ASKED,
    File,
    with_sizes,
)
from dd_lightning.tasks.data.formats.table import PLAIN, TEXT, TOKENS, format_of
from dd_lightning.tasks.data.records import (
    Opener,
    Part,
    open_chunks,
)

from .held_out import MAX_BYTES, SHARE, HeldOut

HELD_OUT_FILES = 10_000  # at most, of those that are one sample each
SEEN_BYTES = 4096
SHARD_ROWS = 20  # files with fewer rows are held out whole,
SHARD_BYTES = 2**13  # and so are smaller ones of plain text or tokens
PIECES = 256  # few files are cut into about so many pieces in all,
PIECE_BYTES = 2**15  # the least size of a piece
PIECE_ROWS = 40  # the least rows of a piece
SMALL_BYTES = 2**28  # a source up to this size may be read whole in order to shuffle it


@dataclass(frozen=True)
class Source:
    """The files of one data source, mapped onto the interval [0, 1) in proportion to their sizes.

    Data slots, ranks and loader processes divide `part` of that interval among them, so there may
    be fewer files than readers.

    Args:
        name: the source's name, for messages.
        files: the files, shuffled by their names alone, so that each part is a fair sample.
        weight: the source's weight in a mixture.
        layers: how many times the interval passes through the files, taking the next piece of each.
            With few files, this gives each reader some of every file.
        has_shards: whether each file holds many samples.
        is_streamed: whether the files can only be read from their beginning.
        is_small: whether the files total at most `SMALL_BYTES`.
        set_name: the named validation set to which it belongs, if any.
        beginning: a hash of one file's first bytes, since two corpora may have equal listings.
    """

    name: str
    files: tuple[File, ...]
    weight: float = 1.0
    part: Part = Part()  # noqa: RUF009 (a tuple)
    layers: int = 1
    has_shards: bool = False
    is_streamed: bool = False
    is_small: bool = False
    held_out: HeldOut | None = None
    set_name: str = ""
    beginning: str = ""

    @classmethod
    def sequential(cls, name: str, files: Sequence[File], weight: float) -> Source:
        """Make a source of these files, in the order of `order=sequential`."""
        return cls(name, _shuffled(with_sizes(files)), weight)

    @classmethod
    def mixed(cls, name: str, files: Sequence[File], weight: float, opener: Opener) -> Source:
        """Make a source whose layout is chosen by inspecting one file. If a server has many files,
        only a few are asked for their size, and all count as equally large."""
        if files[0].has_suffix(*IMAGE_SUFFIXES):
            return cls.sequential(name, files, weight)
        if sum(file.size is None for file in files) <= MAX_ASKED:
            files = with_sizes(files)
        with_sizes([files[0], files[-1]])  # a brace list that is too long fails now
        files = _shuffled(files)
        sample = sorted(with_sizes(files[:5]), key=lambda file: file.size or 0)
        has_shards, piece_bytes = _survey(sample[-1], opener)
        median_bytes = sample[len(sample) // 2].size or 0
        max_pieces = PIECES // len(files)
        pieces = max(1, min(max_pieces, median_bytes // piece_bytes)) if piece_bytes else 1
        return cls(
            name,
            tuple(replace(file, pieces=pieces) for file in files),
            weight,
            layers=pieces if has_shards and len(files) > 1 else 1,
            has_shards=has_shards,
            is_streamed=not piece_bytes,
            is_small=0 < sum(file.size or median_bytes for file in files) <= SMALL_BYTES,
            beginning=_beginning(sample[-1]),
        )

    @cached_property
    def has_sizes(self) -> bool:
        """Whether every file's size is known, which it is not for single images or a `pipe:`."""
        return all(file.size is not None for file in self.files)

    @cached_property
    def borders(self) -> np.ndarray:
        """The cumulative file sizes, starting at 0.

        If any size is unknown, each file counts as 1.
        """
        sizes = (max(1, file.size or 0) if self.has_sizes else 1 for file in self.files)
        return np.cumsum([0, *sizes])

    @cached_property
    def identity(self) -> str:
        """A hash that is equal for every copy of these files, wherever it is stored."""
        return self.identity_at(1.0) + self.beginning

    def identity_at(self, weight: float) -> str:
        """Return a hash of the files' names and sizes, and of a weight."""
        listing = "".join(f"{file.name}\0{file.size}\0" for file in self.files)
        layout = f"{self.layers}{self.held_out is None}" if self.has_shards else ""
        return f"{_hash(f'{listing}{weight}{self.part}{layout}'):016x}"

    def split(self) -> tuple[Source, Source, str]:
        """Return the training source, the held-out source, and a description of the latter. Slices
        of many shards are held out if there are shards, and otherwise the end of the data."""
        if self.has_shards:
            slices = HeldOut.of(self.files)
            files = tuple(file for file in self.files if file.url in slices.urls)
            held = replace(self, files=files, held_out=replace(slices, is_kept=True))
            share = slices.density * len(files) / len(self.files)
            share = min(share, Fraction(MAX_BYTES, int(self.borders[-1])))
            where = f", from {len(files)} files" if len(files) > 1 else ""
            return replace(self, held_out=slices), held, self._in_words(share) + where
        if self.has_sizes:
            most = MAX_BYTES
        else:
            are_samples = self.files[0].pieces or self.files[0].has_suffix(*IMAGE_SUFFIXES)
            most = HELD_OUT_FILES if are_samples else 1
        border = 1 - min(SHARE, Fraction(most, int(self.borders[-1])))
        train = replace(self, part=Part(end=border))
        held = replace(self, part=Part(start=border))
        return train, held, self._in_words(1 - border)

    def share(self, part: Part, index: int, count: int) -> Part:
        """Split `part` into `count` shares, and return the share at `index`.

        For streamed files, a border moves by up to a sixteenth of a share to the nearest end of a
        file, so that two readers do not both fetch that file.
        """
        exact = part.share(index, count)
        length = int(self.borders[-1])

        def moved(place: Fraction) -> Fraction:
            nearest = int(self.borders[np.abs(self.borders - float(place * length)).argmin()])
            is_near = 16 * abs(Fraction(nearest, length) - place) <= exact.end - exact.start
            is_outer_border = place in part  # which another split has already fixed
            return Fraction(nearest, length) if is_near and not is_outer_border else place

        return Part(*map(moved, exact)) if self.is_streamed else exact

    def files_in(self, part: Part) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices of the files that overlap `part`, and each file's share of `part`."""
        borders = self.borders
        if self.layers > 1:
            parts = (self.part_of(number, part) for number in range(len(self.files)))
            overlaps = np.diff(borders) * np.array([float(end - start) for start, end in parts])
            return np.flatnonzero(overlaps), overlaps[overlaps > 0] / overlaps.sum()
        start, end = (place * int(borders[-1]) for place in part)
        first = int(np.searchsorted(borders, math.floor(start), "right")) - 1
        numbers = np.arange(first, int(np.searchsorted(borders, math.ceil(end))))
        overlaps = np.diff(
            borders[first : numbers[-1] + 2].astype(float).clip(float(start), float(end))
        )
        return numbers, overlaps / overlaps.sum()

    def part_of(self, number: int, part: Part, chunks: int = 0) -> Part:
        """Return the share of one file that lies in `part`. If the file has enough `chunks`, layers
        end at chunk borders, so that no row group is fetched twice."""
        start, end = map(int, self.borders[number : number + 2])
        layers = self.layers
        steps = max(self.layers, chunks)

        def in_file(place: Fraction) -> Fraction:
            """Map a place on the source's interval to a place in this file."""
            layer, rest = divmod(place * layers, 1)
            within = (rest * int(self.borders[-1]) - start) / (end - start)
            within = min(max(within, Fraction(0)), Fraction(1))
            # The layer's bounds in whole chunks, rounded up in some files and down in others.
            low, high = ((at * steps + number % layers) // layers for at in (layer, layer + 1))
            return Fraction(low + within * (high - low)) / steps

        return Part(*map(in_file, part))

    def _in_words(self, share: Fraction) -> str:
        return f"{float(100 * share):.2g}% of {self.name}"


def _survey(file: File, opener: Opener) -> tuple[bool, int]:
    """Return whether a file has many samples, and its smallest piece's size (0 in a stream)."""
    size = file.size or 0
    with open_chunks(opener, file) as chunks:
        if chunks.access == "group":
            return True, max(1, size // max(1, chunks.count // 2))
        if chunks.access == "stream" and size > 2**24:
            return True, 0
        rows = [record.size for record in itertools.islice(chunks.read(0, Part()), SHARD_ROWS)]
        has_shards = len(rows) == SHARD_ROWS or size > 2**24
        if chunks.access == "stream":
            return has_shards, 0
    if format_of(file, TEXT) in (PLAIN, TOKENS):  # its rows are cut wherever a piece ends
        return size >= SHARD_BYTES, 4 * PIECE_BYTES
    return has_shards, max(PIECE_BYTES, PIECE_ROWS * sum(rows) // max(1, len(rows)))


def _beginning(file: File) -> str:
    if file.url.startswith(PIPE):  # its command is in its name
        return ""
    with open_file(file.url, size=file.size) as stream:
        return xxhash.xxh32_hexdigest(stream.read(SEEN_BYTES))


def _shuffled(files: Sequence[File]) -> tuple[File, ...]:
    return tuple(sorted(files, key=lambda file: _hash(file.name)))


def _hash(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode(errors="surrogateescape"))
