"""Helpers for all formats: read a file by ranges or as a stream, and divide rows among readers."""

from __future__ import annotations

import bz2
import gzip
import importlib
import itertools
import lzma
import os
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import IO, Any

import xxhash

from dd_lightning.errors import SettingError
from dd_lightning.settings.encodings import UTF8
from dd_lightning.tasks.data.encodings import as_utf8
from dd_lightning.tasks.data.fetch import expect, open_file
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    BadFile,
    BadSample,
    Chunks,
    Part,
    Record,
    damage_as,
    fail,
)

COMPRESSIONS = (".gz", ".zst", ".zstd", ".bz2", ".xz")
BLOCK_BYTES = 2**16
REQUEST_BYTES = 2**21  # of a range that is read at once
MAX_ROW_BYTES = 2**28
COUNTED_IMAGES = 10_000  # of a file; see `Numbers`
Row = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Reading:
    """Tells a file format's reader which columns a task needs, and how to decode a row.

    Args:
        decode: makes a sample of a row; raises BadSample.
        columns: selects the needed columns from a file's column names, or raises UnfitFile.
        image_path: returns the image path in a row, if any. It is None if the task reads no images.
        chunk_bytes: the largest size of a chunk, in a file that can be cut anywhere.
        passage_bytes, token_dtype, vocabulary, encoding: see `TextFormats`.
    """

    decode: Callable[[Any], Any]
    columns: Callable[[Sequence[str]], list[str]]
    image_path: Callable[[Row], Any] | None = None
    chunk_bytes: int = 0
    passage_bytes: int = 0
    token_dtype: str | None = None
    vocabulary: int = 0
    encoding: str = UTF8


class Numbers:
    """Numbers the images of a file for `Part.owns`. A repeated image keeps its number, so all its
    captions go to one reader and to one side of a split. The first images are counted, which
    divides small files evenly. Later ones are numbered by their hash, which takes no memory."""

    def __init__(self) -> None:
        self._counted: dict[int, int] = {}

    def of(self, image: bytes) -> int:
        key = xxhash.xxh3_64_intdigest(image)
        if len(self._counted) < COUNTED_IMAGES:
            return self._counted.setdefault(key, len(self._counted))
        return self._counted.get(key, key >> 32)


def require(module: str, file: File) -> ModuleType:
    """Import and return a module. Raises SettingError if it is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise SettingError(
            f"{file.name} needs the package {module.partition('.')[0]}, which is missing: "
            "pip install 'dd-lightning[text]'"
        ) from error


def opened(file: File, seeks: bool = False) -> AbstractContextManager[IO[bytes]]:
    """Open the file's bytes; see `open_file`."""
    return open_file(file.url, seeks=seeks, typed=file.named, size=file.size)


def read_at(stream: IO[bytes], start: int, count: int) -> bytes:
    """Read a range, without fetching anything beyond it."""
    stream.seek(start)
    expect(stream, start + count)
    return stream.read(count)


def peek(stream: IO[bytes]) -> bytes:
    """Return the first bytes of a file that is not compressed."""
    head = read_at(stream, 0, 256)
    stream.seek(0)
    return head


def chunk_count(file: File, size: int, reading: Reading) -> int:
    """Return the number of chunks into which a seekable file is cut."""
    for_shuffling = min(file.pieces, size // 2**15)  # no chunk is made smaller than 32 KiB
    for_size_limit = -(-size // reading.chunk_bytes)  # rounded up
    return max(1, for_shuffling, for_size_limit)


def ranged(
    file: File,
    stream: IO[bytes],
    reading: Reading,
    border: Callable[[IO[bytes], int, int], int],
    cut: Callable[[Iterable[bytes]], Iterator[bytes]],
    decode: Callable[[bytes], Any],
    keeps_blank: bool,
) -> Chunks:
    """Present a text file as ranges of bytes. A row belongs to the range in which it begins.

    Args:
        border: takes the stream, an offset and the size, and returns where the next row begins.
        cut: splits blocks of bytes into rows.
    """
    size = stream.seek(0, os.SEEK_END)
    count = chunk_count(file, size, reading)

    def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
        chunk_range = Part().share(chunk, count).of(size)
        in_chunk = part.of(len(chunk_range))
        end = border(stream, chunk_range.start + in_chunk.stop, size)
        start = border(stream, chunk_range.start + in_chunk.start, size)
        offset = start
        for content in cut(_blocks(stream, start, end)):
            name = f"{file.name} at byte {offset}" if len(content) < size else file.name
            offset += len(content)
            if keeps_blank or not content.isspace():
                yield Record(name, len(content), (offset - start) / (end - start), content, decode)
        if not size:
            yield Record(file.name, 0, 1.0, BadSample("empty"), fail)

    return Chunks(count, read)


def _blocks(stream: IO[bytes], start: int, end: int, count: int = 2**14) -> Iterator[bytes]:
    """Read a byte range in growing blocks, so that a look at the first rows fetches little."""
    while start < end:
        yield read_at(stream, start, min(count, end - start))
        start = start + count
        count = min(8 * count, REQUEST_BYTES)


def line_start(stream: IO[bytes], offset: int, limit: int) -> int | None:
    """Return where the first line begins from `offset` to `limit`; None if none does."""
    for block in _blocks(stream, offset - 1, limit, 512):
        if (newline := block.find(b"\n")) >= 0:
            return offset + newline
        offset += len(block)
    return None


def streamed(
    file: File,
    stream: IO[bytes],
    rows: Iterable[tuple[Any, int]],
    decode: Callable[[Any], Any],
    image_path: Callable[[Any], Any] | None = None,
    label: tuple[str, int] = ("#", 1),
) -> Chunks:
    """Present a file that can only be read from its start. Readers divide its rows by number.

    Args:
        rows: pairs of a row and its size in bytes. A blank row is None.
        label: the prefix of the row number in a record's name, and the first row's number.
    """

    def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
        owns = part.owns()
        numbers = Numbers()
        for index, (row, size, done) in enumerate(_with_progress(rows, stream, file.size)):
            if row is None:
                continue
            number = index
            name = f"{file.name} {label[0]}{index + label[1]}"
            path = None
            if image_path is not None:
                path = image_path(row)
                number = numbers.of(ascii(index if path is None else path).encode())
            if owns(number):
                name = f"{path} ({name})" if path else name
                yield Record(name, 0 if path else size, done, row, decode, number, offset)
            offset += size

    return Chunks(1, read, "stream", has_paths=image_path is not None)


def _with_progress(
    rows: Iterable[tuple[Any, int]], stream: IO[bytes], file_size: int | None
) -> Iterator[tuple[Any, int, float]]:
    """Add to each row the share of the file that has been read with it.

    The stream's position moves by blocks, so the rows of a block divide that step among them.
    """
    if not file_size:
        yield from ((row, size, 0.0) for row, size in rows)
        return
    begin = 0
    for end, of_block in itertools.groupby(rows, key=lambda _: stream.tell()):
        block: list[tuple[Any, int]] = []
        damage = None
        try:
            block.extend(of_block)
        except Exception as error:  # The rows before it are still good.
            damage = error
        for count, (row, size) in enumerate(block, 1):
            yield row, size, (begin + (end - begin) * count / len(block)) / file_size
        if damage is not None:
            raise damage
        begin = end


def unpacked(file: File, stream: IO[bytes], encoding: str) -> Iterator[bytes]:
    """Yield a file's text in blocks of UTF-8. Raises BadFile if it is damaged or ends early."""
    return as_utf8(_unpacked(file, stream), encoding)


def _unpacked(file: File, stream: IO[bytes]) -> Iterator[bytes]:
    """Yield a file's decompressed blocks. Raises BadFile if it is damaged or ends early."""
    if file.has_suffix(".zst", ".zstd"):
        yield from _zstd(require("zstandard", file), stream)
        return
    openers: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
    opener = openers.get(os.path.splitext(file.name.lower())[1])
    with damage_as("damaged or cut off", EOFError, OSError, zlib.error, lzma.LZMAError):
        read = stream.read if opener is None else opener(stream).read1
        yield from iter(partial(read, BLOCK_BYTES), b"")


def _zstd(zstandard: ModuleType, stream: IO[bytes]) -> Iterator[bytes]:
    """Decompress frame by frame, since zstandard's own stream does not notice a truncated file."""
    decompressor = zstandard.ZstdDecompressor(max_window_size=2**31)
    frame = None
    with damage_as("damaged or cut off", zstandard.ZstdError):
        for packed in iter(partial(stream.read, 2**14), b""):
            while packed:
                frame = frame or decompressor.decompressobj()
                if block := frame.decompress(packed):
                    yield block
                if frame.eof:  # What is left belongs to the next frame.
                    packed = frame.unused_data
                    frame = None
                else:
                    packed = b""
    if frame is not None:
        raise BadFile("damaged or cut off", "it ends within a frame")
