"""JSON, also compressed: an object a line, or one array of objects of any size."""

from __future__ import annotations

import codecs
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Any

from dd_lightning.settings.encodings import UTF8, encoding_of
from dd_lightning.tasks.data.encodings import check_text, decode_text
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    BadFile,
    BadSample,
    Chunks,
    UnfitFile,
    attempt,
)

from .coco import coco_rows, is_coco
from .reading import (
    BLOCK_BYTES,
    COMPRESSIONS,
    MAX_ROW_BYTES,
    Reading,
    Row,
    line_start,
    opened,
    peek,
    ranged,
    streamed,
    unpacked,
)

_BETWEEN = re.compile(r"[\s,]*")
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")


@contextmanager
def open_json(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a file of JSON rows. Raises UnfitFile for one object of settings or statistics."""
    has_ranges = reading.image_path is None and not file.has_suffix(*COMPRESSIONS)
    decode = partial(_decoded, reading.decode)
    with opened(file, seeks=has_ranges) as stream:
        head = peek(stream) if has_ranges else b""
        is_utf8 = encoding_of(head, reading.encoding) == UTF8
        if has_ranges and is_utf8 and not (_is_array(head) or _is_indented(head)):
            yield ranged(file, stream, reading, _line_start, _lines, decode, False)
            return
        blocks = unpacked(file, stream, reading.encoding)
        head = next(blocks, b"")
        blocks = itertools.chain([head], blocks)
        if reading.image_path is not None and is_coco(file, head):
            yield streamed(file, stream, coco_rows(blocks), reading.decode, reading.image_path)
            return
        if _is_indented(head) and ".jsonl" not in file.name.lower():
            raise UnfitFile("one JSON object, no rows")
        lines = _elements(blocks) if _is_array(head) else _lines(blocks)
        sized = ((None if line.isspace() else line, len(line)) for line in lines)
        path = None if reading.image_path is None else partial(_path, reading.image_path)
        yield streamed(file, stream, sized, decode, path)


def parse_row(line: bytes, encoding: str = UTF8) -> tuple[Row, tuple[str, ...]]:
    """Parse a JSON object, and return it with what was repaired in it. Raises BadSample."""
    text = decode_text(line, encoding)
    repaired = tuple[str, ...]()
    try:
        row = json.loads(text, strict=False)
    except (ValueError, RecursionError) as error:
        raise BadSample("no JSON", error) from None
    if _SURROGATE.search(text):  # half of a pair stops a tokenizer
        mended = json.loads(json.dumps(row, ensure_ascii=False).encode(errors="replace"))
        if mended != row:
            repaired += ("half a character",)
        row = mended
    return row if isinstance(row, dict) else {}, repaired


def _decoded(decode: Callable[[Row], Any], line: bytes) -> Any:
    row, repaired = parse_row(line)
    sample = decode(row)
    return sample._replace(repaired=sample.repaired + repaired) if repaired else sample


def _path(image_path: Callable[[Row], Any], line: bytes) -> Any:
    try:
        return image_path(parse_row(line)[0])
    except BadSample:  # its reader will count it
        return None


def _is_array(head: bytes) -> bool:
    return head.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"[")


def _is_indented(head: bytes) -> bool:
    """Return whether the file begins like one pretty-printed object, with `{` on its own line."""
    return head.removeprefix(codecs.BOM_UTF8).lstrip().partition(b"\n")[0].strip() == b"{"


def _elements(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the elements of a file that is one JSON array, each as its JSON text.

    ijson would lose the rest of the file at the first NaN, as Python writes it, or at one bad byte.
    """
    texts = codecs.iterdecode(blocks, "utf-8-sig", "surrogateescape")
    text = next(texts).lstrip()
    at = 1
    parse = json.JSONDecoder(strict=False).raw_decode
    while True:
        at = _BETWEEN.match(text, at).end()  # type: ignore[union-attr]
        if text.startswith("]", at):
            if text[at + 1 :].strip():
                raise BadFile("no JSON", "more follows its array; write one object a line")
            return
        try:
            end = parse(text, at)[1]
        except (ValueError, RecursionError) as error:  # it may go on in the next blocks
            incomplete = text[at:]
            if len(incomplete) > MAX_ROW_BYTES:
                fault = attempt(partial(check_text, incomplete))
                raise BadFile("no JSON, or too long a row", fault or error) from None
            if not (more := "".join(itertools.islice(texts, 1 + len(incomplete) // BLOCK_BYTES))):
                fault = attempt(partial(check_text, incomplete))
                raise BadFile("no JSON, or cut off", fault or error) from None
            text = incomplete + more
            at = 0
        else:
            yield text[at:end].encode(errors="surrogateescape")
            at = end


def _lines(blocks: Iterable[bytes]) -> Iterator[bytes]:
    incomplete = bytearray()
    for block in blocks:
        start = 0
        while (end := block.find(b"\n", start) + 1) > 0:
            yield bytes(incomplete) + block[start:end] if incomplete else block[start:end]
            incomplete.clear()
            start = end
        incomplete += block[start:]
        if len(incomplete) > MAX_ROW_BYTES:
            raise BadFile("too long a line", f"more than {MAX_ROW_BYTES:,} bytes")
    if incomplete:
        yield bytes(incomplete)


def _line_start(stream: IO[bytes], offset: int, size: int) -> int:
    if offset in (0, size):
        return offset
    limit = min(size, offset + MAX_ROW_BYTES)
    return line_start(stream, offset, limit) or limit
