"""Readers of text: parquet, JSON lines, plain text (also compressed) and files of token ids."""

from __future__ import annotations

import bz2
import codecs
import gzip
import importlib
import itertools
import json
import lzma
import os
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import IO, Any, NamedTuple

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.records import Account

from .fetch import FetchError, local_path, open_file
from .files import File, keep, role_of
from .records import (
    SPLIT,
    BadFile,
    BadSample,
    Chunks,
    Part,
    Record,
    Unused,
    check_split,
    damage_as,
    decode_text,
    fail,
    wide_encoding,
)
from .splits import TRAIN

FORMATS = {
    **dict.fromkeys((".txt", ".md", ".text", ".raw"), "plain"),
    **dict.fromkeys((".jsonl", ".json", ".ndjson"), "json"),
    **dict.fromkeys((".bin", ".npy"), "tokens"),
    ".parquet": "parquet",
}
COMPRESSIONS = (".gz", ".zst", ".zstd", ".bz2", ".xz")
CHUNK_BYTES = 2**23
BLOCK_BYTES = 2**16
PASSAGE_BYTES = 2**14  # longer plain text is cut into documents of at most this size
MAX_LINE_BYTES = 2**28  # of a line of JSON, and of a file that is one JSON array
TOKEN_RUN = 2**14  # ids of a token file that stay together
PARQUET_ROWS = 256  # decoded at once
_CARD = re.compile(r"(^|/)(readme|licen[sc]e|changelog)[^/]*$", re.IGNORECASE)
_HEADERS = {20240520: "<u2", 20240801: "<u4"}  # llm.c and modded-nanogpt: 256 int32 before the ids
_MEGATRON = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}  # by the code in its .idx


class Text(NamedTuple):
    """A document: its text, or the ids of a token file."""

    content: str | np.ndarray
    repaired: tuple[str, ...] = ()


def format_of(file: File) -> str | None:
    """One of the values of `FORMATS`; a file that the user has named is plain text at least."""
    stem, suffix = os.path.splitext(file.name.lower())
    if suffix in COMPRESSIONS:
        found = FORMATS.get(os.path.splitext(stem)[1])
        return found if found in ("plain", "json") else None
    return FORMATS.get(suffix, "plain" if file.named and not suffix[1:].isalpha() else None)


def require(module: str, file: File) -> ModuleType:
    """The imported module. Raises ValueError where it is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise SettingError(
            f"{file.name} needs the package {module.partition('.')[0]}, which is missing: "
            "pip install 'dd-lightning[text]'"
        ) from error


@dataclass(frozen=True, slots=True)
class TextFormats:
    """Chooses and opens the files of a text source; its records load as `Text`.

    Args:
        field: the column of parquet, and the key of JSON, that holds the text.
        token_dtype: of token files that do not say theirs; None: by `vocabulary` and their ids.
        passage_bytes: a file of plain text is one document, or several of at most this size.
        vocabulary: its size; 0: unknown.
    """

    field: str = "text"
    token_dtype: str | None = None
    passage_bytes: int = PASSAGE_BYTES
    vocabulary: int = 0

    def select(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Those that hold the text. Raises ValueError where none does."""
        usable = [file for file in files if format_of(file) and not self._is_metadata(file)]
        found = keep(files, usable, "no format of text", account)
        urls = {file.url for file in found}
        once = [file for file in found if file.named or _unpacked_url(file) not in urls]
        found = keep(found, once, "lies unpacked beside it", account)
        if any(format_of(file) != "plain" for file in found):
            data = [file for file in found if file.named or not _is_card(file)]
            found = keep(found, data, "describes the data", account)
        tokens = [file for file in found if format_of(file) == "tokens"]
        if any(role_of(file, beside_train=False) == TRAIN for file in tokens):
            found = keep(found, tokens, "text beside its token files", account)
        elif texts := [file for file in found if file.named or format_of(file) != "tokens"]:
            found = keep(found, texts, "binary file beside text", account)
        if not found:
            held = ", ".join(file.name for file in files[:3]) or "nothing"
            raise SettingError(
                f"{setting} has no text: it holds {held}; allowed are {', '.join(FORMATS)} (JSON "
                f"with the key {self.field!r}), text and JSON also as {', '.join(COMPRESSIONS)}"
            )
        return found

    @contextmanager
    def __call__(self, file: File) -> Iterator[Chunks]:
        kind, is_packed = format_of(file), file.has_suffix(*COMPRESSIONS)
        with open_file(file.url, seeks=not is_packed, typed=file.named) as stream:
            if kind == "parquet":
                yield self._parquet(file, stream)
            elif kind == "tokens":
                yield self._tokens(file, stream)
            else:
                head = b"" if is_packed else stream.read(256)
                if is_packed or wide_encoding(head) or (kind == "json" and _is_array(head)):
                    if head:
                        stream.seek(0)
                    yield Chunks(1, lambda chunk, part: self._dealt(file, stream, part))
                else:
                    size = stream.seek(0, os.SEEK_END)
                    count = max(1, -(-size // CHUNK_BYTES))
                    yield Chunks(count, partial(self._ranged, file, stream, size, count))

    def _is_metadata(self, file: File) -> bool:
        """Whether it is a .json of settings or statistics, as they lie beside data."""
        if file.named or not file.has_suffix(".json"):
            return False
        path = local_path(file.url)
        if path is not None and not path.is_file():
            return True
        with open_file(file.url) as stream:
            head = b"".join(_utf8(iter([stream.read(BLOCK_BYTES)])))
        begins_a_row = _is_array(head) or head.partition(b"\n")[0].strip() not in (b"{", b"")
        return not (begins_a_row and f'"{self.field}"'.encode() in head)

    def _ranged(
        self, file: File, stream: IO[bytes], size: int, count: int, chunk: int, part: Part
    ) -> Iterator[Record]:
        """The records that begin in a range of bytes."""
        whole, is_json = Part().share(chunk, count).of(size), format_of(file) == "json"
        own = part.of(len(whole))
        border = _line_start if is_json else _passage_start
        end, start = (border(stream, whole.start + at, size) for at in (own.stop, own.start))
        stream.seek(start)
        blocks = (stream.read(min(BLOCK_BYTES, end - at)) for at in range(start, end, BLOCK_BYTES))
        offset, read = start, partial(self._from_json, file) if is_json else _from_plain
        for content in self._cut(blocks, is_json):
            name = f"{file.name} at byte {offset}" if len(content) < size else file.name
            offset += len(content)
            if not (is_json and content.isspace()):
                load = partial(read, content)
                yield Record(name, len(content), (offset - start) / (end - start), load)
        if not size:
            yield Record(file.name, 0, 1.0, partial(fail, BadSample("empty")))

    def _dealt(self, file: File, stream: IO[bytes], part: Part) -> Iterator[Record]:
        """The part's records of a file that can only be read from its beginning."""
        owns, is_json = part.owns(), format_of(file) == "json"
        blocks = _utf8(_unpacked(file, stream))
        first = next(blocks, b"")
        blocks = itertools.chain([first], blocks)
        is_array = is_json and _is_array(first)
        read = partial(self._from_json, file) if is_json else _from_plain
        for number, content in enumerate(
            _elements(blocks) if is_array else self._cut(blocks, is_json)
        ):
            if owns(number) and not content.isspace():
                load = partial(read, content)
                done = stream.tell() / file.size if file.size else 0.0
                yield Record(f"{file.name} #{number + 1}", len(content), done, load)

    def _cut(self, blocks: Iterable[bytes], is_json: bool) -> Iterator[bytes]:
        return _lines(blocks) if is_json else _passages(blocks, self.passage_bytes)

    def _from_json(self, file: File, line: bytes) -> Text:
        text, repaired = decode_text(line)
        try:
            row = json.loads(text, strict=False)
        except (ValueError, RecursionError) as error:
            raise BadSample("no JSON", error) from None
        if not isinstance(row, dict) or self.field not in row:
            keys = list(row)[:10] if isinstance(row, dict) else "none"
            raise BadSample(f"no key {self.field!r}", f"task.data.text_field; its keys: {keys}")
        check_split(file, row.get(SPLIT))
        found = _from_value(row[self.field]).content
        assert isinstance(found, str)
        if "\\ud" in text or "\\uD" in text:  # half of a surrogate pair stops a tokenizer
            whole = found.encode(errors="replace").decode()
            found, repaired = whole, repaired + ("half a character",) * (whole != found)
        return Text(found, repaired)

    def _parquet(self, file: File, stream: IO[bytes]) -> Chunks:
        arrow, parquet = require("pyarrow", file), require("pyarrow.parquet", file)
        damage = partial(damage_as, "damaged parquet file", arrow.ArrowException, OSError)
        with damage():  # buffered: a row group may have a gigabyte
            table = parquet.ParquetFile(stream, buffer_size=2**20, pre_buffer=False)
        if self.field not in table.schema_arrow.names:
            raise SettingError(
                f"task.data.text_field is {self.field!r}, but {file.name} has the columns "
                f"{', '.join(table.schema_arrow.names)}: name the one with the text"
            )
        sizes = [table.metadata.row_group(i).num_rows for i in range(table.num_row_groups)]
        firsts = [0, *itertools.accumulate(sizes)]
        has_split = SPLIT in table.schema_arrow.names
        columns = [self.field, SPLIT] if has_split else [self.field]

        def read(group: int, part: Part) -> Iterator[Record]:
            own, row = part.of(sizes[group]), 0
            with damage():
                batches = table.iter_batches(PARQUET_ROWS, [group], columns, use_threads=False)
                for batch in batches if own else ():
                    begin, end = max(row, own.start), min(row + len(batch), own.stop)
                    rows = batch.slice(min(begin - row, len(batch)), max(0, end - begin))
                    splits = rows[SPLIT].to_pylist() if has_split else [None] * len(rows)
                    for at, value in enumerate(rows[self.field], begin):
                        content = value.as_buffer() if hasattr(value, "as_buffer") else None
                        cell = value.as_py() if content is None else content.to_pybytes()
                        load = partial(_from_cell, file, cell, splits[at - begin])
                        name, done = f"{file.name} row {firsts[group] + at}", at + 1 - own.start
                        yield Record(name, len(content or ""), done / len(own), load)
                    if (row := row + len(batch)) >= own.stop:
                        return

        return Chunks(len(sizes), read)

    def _tokens(self, file: File, stream: IO[bytes]) -> Chunks:
        dtype, header = self._token_layout(file, stream)
        length, rest = divmod(stream.seek(0, os.SEEK_END) - header, dtype.itemsize)
        if rest or dtype.kind not in "iu":
            raise BadFile("no whole number of token ids", f"read as {dtype}; task.data.token_dtype")
        count = max(1, -(-length * dtype.itemsize // CHUNK_BYTES))

        def read(chunk: int, part: Part) -> Iterator[Record]:
            whole = Part().share(chunk, count).of(length)
            own = whole[part.of(len(whole)).start : part.of(len(whole)).stop]
            stream.seek(header + own.start * dtype.itemsize)
            for at in own[::TOKEN_RUN]:
                content = stream.read(min(TOKEN_RUN, own.stop - at) * dtype.itemsize)
                ids = np.frombuffer(content, dtype)
                done = (at + len(ids) - own.start) / len(own)
                yield Record(f"{file.name} at token {at}", len(content), done, partial(Text, ids))

        return Chunks(count, read)

    def _token_layout(self, file: File, stream: IO[bytes]) -> tuple[np.dtype[Any], int]:
        """The type of the ids, and the bytes before the first."""
        head = stream.read(8)
        if head.startswith(np.lib.format.MAGIC_PREFIX):
            formats = np.lib.format
            read = formats.read_array_header_1_0 if head[6] == 1 else formats.read_array_header_2_0
            with damage_as("damaged .npy file", ValueError):
                _, is_transposed, dtype = read(stream)
            if is_transposed:
                raise BadFile("ids in Fortran's order")
            return dtype, stream.tell()
        if (magic := int.from_bytes(head[:4], "little")) in _HEADERS:
            return np.dtype(_HEADERS[magic]), 1024
        told = _megatron_dtype(file) or self.token_dtype
        return np.dtype(told or _raw_dtype(_without_padding(head, stream), self.vocabulary)), 0


def _is_card(file: File) -> bool:
    return format_of(file) == "plain" and bool(_CARD.search(file.name))


def _without_padding(head: bytes, stream: IO[bytes]) -> bytes:
    """The first groups of 8 bytes that are not all 0, from one chunk at most."""
    for _ in range(max(1, CHUNK_BYTES // 4096)):
        if len(head) >= 1024 or not (block := stream.read(4096)):
            break
        groups = np.frombuffer(block, np.uint64, len(block) // 8)
        head += groups[groups != 0].tobytes()
    return head


def _raw_dtype(head: bytes, vocabulary: int) -> str:
    """The narrowest type for the vocabulary, unless every second id would then be 0: numpy and
    torch write 32 or 64 bits where nobody tells them otherwise."""
    for name in ("uint16", "uint32") if vocabulary <= 2**16 else ("uint32",):
        ids = np.frombuffer(head[: len(head) // 8 * 8], name)
        if ids[1::2].any() or np.count_nonzero(ids) < 16:  # so few tell nothing
            return name
    return "int64"


def _unpacked_url(file: File) -> str | None:
    return os.path.splitext(file.url)[0] if file.has_suffix(*COMPRESSIONS) else None


def _megatron_dtype(file: File) -> str | None:
    if not file.url.endswith(".bin"):
        return None
    try:
        with open_file(file.url.removesuffix(".bin") + ".idx") as index:
            head = index.read(18)
    except (FileNotFoundError, FetchError) as error:
        if isinstance(error, FetchError) and not isinstance(
            error.__cause__, FileNotFoundError | PermissionError
        ):
            raise
        return None
    return _MEGATRON.get(head[-1]) if head.startswith(b"MMIDIDX") else None


def _from_plain(content: bytes) -> Text:
    if content.count(0) > max(8, len(content) // 16):
        raise BadSample("binary, no text")
    text, repaired = decode_text(content)
    return Text(_from_value(text).content, repaired)


def _from_cell(file: File, cell: object, split: object) -> Text:
    check_split(file, split)
    if not isinstance(cell, bytes):
        return _from_value(cell)
    try:
        return _from_value(cell.decode())
    except UnicodeDecodeError:
        return _from_plain(cell)


def _from_value(value: object) -> Text:
    if value is None:
        raise BadSample("empty")
    if not isinstance(value, str):
        what = "task.data.text_field must name plain text; turn chats or token ids into that first"
        raise BadSample("no string", f"a {type(value).__name__}: {what}")
    if not value or value.isspace():  # a third of WikiText's rows
        raise Unused("empty")
    return Text(value)


def _is_array(head: bytes) -> bool:
    return head.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"[")


def _elements(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """The elements of a file that is one JSON array, each as a line of JSON."""
    content = bytearray()
    for block in blocks:
        content += block
        if len(content) > MAX_LINE_BYTES:
            raise BadFile("too large a JSON array", "write one object a line")
    with damage_as("no JSON", ValueError, RecursionError):
        rows = json.loads(content)
    return (json.dumps(row).encode() for row in rows)


def _unpacked(file: File, stream: IO[bytes]) -> Iterator[bytes]:
    """The content in blocks, decompressed. Raises BadFile where it is damaged or ends early."""
    if file.has_suffix(".zst", ".zstd"):
        yield from _zstd(require("zstandard", file), stream)
        return
    openers: dict[str, Callable[..., Any]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
    opener = openers.get(os.path.splitext(file.name.lower())[1])
    with damage_as("damaged or cut off", EOFError, OSError, zlib.error, lzma.LZMAError):
        read = stream.read if opener is None else opener(stream).read1
        yield from iter(partial(read, BLOCK_BYTES), b"")


def _zstd(zstandard: ModuleType, stream: IO[bytes]) -> Iterator[bytes]:
    """Frame by frame: the package's own stream takes a file that is cut off for a whole one."""
    decompressor, frame = zstandard.ZstdDecompressor(max_window_size=2**31), None
    with damage_as("damaged or cut off", zstandard.ZstdError):
        for packed in iter(partial(stream.read, 2**14), b""):
            while packed:
                frame = frame or decompressor.decompressobj()
                if block := frame.decompress(packed):
                    yield block
                packed, frame = (frame.unused_data, None) if frame.eof else (b"", frame)
    if frame is not None:
        raise BadFile("damaged or cut off", "it ends within a frame")


def _utf8(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """The blocks, of UTF-16 and UTF-32 encoded anew."""
    first = next(blocks, b"")
    blocks = itertools.chain([first], blocks)
    if (encoding := wide_encoding(first[:256])) is None:
        return blocks
    return (text.encode() for text in codecs.iterdecode(blocks, encoding, "replace"))


def _lines(blocks: Iterable[bytes]) -> Iterator[bytes]:
    begun = bytearray()
    for block in blocks:
        start = 0
        while (end := block.find(b"\n", start) + 1) > 0:
            yield bytes(begun) + block[start:end] if begun else block[start:end]
            begun.clear()
            start = end
        begun += block[start:]
        if len(begun) > MAX_LINE_BYTES:
            raise BadFile("too long a line", f"more than {MAX_LINE_BYTES:,} bytes")
    if begun:
        yield bytes(begun)


def _passages(blocks: Iterable[bytes], limit: int) -> Iterator[bytes]:
    """Pieces of at most `limit` bytes that end with a paragraph, else a line, else a word."""
    waiting = bytearray()
    for block in blocks:
        waiting += block
        while len(waiting) > limit:
            for mark in (b"\n\r\n", b"\n\n", b"\n", b" "):
                if (found := waiting.rfind(mark, limit // 2, limit)) >= 0:
                    end = found + len(mark)
                    break
            else:
                end = limit - 3 + _to_character(waiting[limit - 3 : limit])
            yield bytes(waiting[:end])
            del waiting[:end]
    if waiting:
        yield bytes(waiting)


def _to_character(content: bytes | bytearray) -> int:
    """How many bytes at the beginning continue a character of UTF-8."""
    return len(list(itertools.takewhile(lambda byte: byte & 0xC0 == 0x80, content[:3])))


def _line_start(stream: IO[bytes], offset: int, size: int) -> int:
    """Where the first line begins at or after `offset`."""
    if offset in (0, size):
        return offset
    stream.seek(offset - 1)
    return offset - 1 + len(stream.readline(MAX_LINE_BYTES))


def _passage_start(stream: IO[bytes], offset: int, size: int) -> int:
    """As `_line_start`, of text whose lines may be endless.

    Only a line's end and the next multiple of `PASSAGE_BYTES` are borders, so a later offset never
    gives an earlier one.
    """
    if offset in (0, size):
        return offset
    limit = min(size, -(-offset // PASSAGE_BYTES) * PASSAGE_BYTES)
    stream.seek(offset - 1)
    line = stream.readline(limit - offset + 1)
    if line.endswith(b"\n"):
        return offset - 1 + len(line)
    return limit + _to_character(stream.read(3))
