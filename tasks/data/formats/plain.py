"""Plain text, also compressed: a file is a document, or several passages. Rows are bytes."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO

from dd_lightning.settings.encodings import UTF8, encoding_of
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    Chunks,
)

from .reading import (
    COMPRESSIONS,
    Reading,
    line_start,
    opened,
    peek,
    ranged,
    read_at,
    streamed,
    unpacked,
)

PASSAGE_BYTES = 2**14  # longer plain text is cut into documents of at most this size


@contextmanager
def open_plain(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a file of plain text."""
    is_packed = file.has_suffix(*COMPRESSIONS)
    cut = partial(_passages, limit=reading.passage_bytes)
    with opened(file, seeks=not is_packed) as stream:
        if is_packed or encoding_of(peek(stream), reading.encoding) != UTF8:
            rows = (
                (None if piece.isspace() else piece, len(piece))
                for piece in cut(unpacked(file, stream, reading.encoding))
            )
            yield streamed(file, stream, rows, reading.decode)
        else:
            yield ranged(file, stream, reading, _passage_start, cut, reading.decode, True)


def _passages(blocks: Iterable[bytes], limit: int) -> Iterator[bytes]:
    """Yield pieces of at most `limit` bytes that end with a paragraph, else a line, else a word."""
    waiting = bytearray()
    for block in blocks:
        waiting += block
        while len(waiting) > limit:
            for mark in (b"\n\r\n", b"\n\n", b"\n", b" "):
                if (mark_at := waiting.rfind(mark, limit // 2, limit)) >= 0:
                    end = mark_at + len(mark)
                    break
            else:  # There is no space: cut between two characters of UTF-8.
                end = limit - 3 + _to_character(waiting[limit - 3 : limit])
            yield bytes(waiting[:end])
            del waiting[:end]
    if waiting:
        yield bytes(waiting)


def _to_character(content: bytes | bytearray) -> int:
    """Return how many bytes at the beginning continue a character of UTF-8."""
    return len(list(itertools.takewhile(lambda byte: byte & 0xC0 == 0x80, content[:3])))


def _passage_start(stream: IO[bytes], offset: int, size: int) -> int:
    """Return where the first passage begins at or after `offset`, even if lines are endless.

    Passages begin only after a newline or at a multiple of `PASSAGE_BYTES`, so a later offset never
    gives an earlier start.
    """
    if offset in (0, size):
        return offset
    limit = min(size, -(-offset // PASSAGE_BYTES) * PASSAGE_BYTES)
    return line_start(stream, offset, limit) or limit + _to_character(read_at(stream, limit, 3))
