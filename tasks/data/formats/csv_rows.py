"""Reads CSV and TSV files, whose first line is the header and shows the delimiter.

pyarrow's reader is not used, since an unclosed quote would silently swallow the rows after it.
"""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import IO, Any

from dd_lightning.settings.encodings import UTF8, encoding_of
from dd_lightning.tasks.data.encodings import SPOIL, check_text
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    BadFile,
    BadSample,
    Chunks,
    UnfitFile,
    attempt,
    damage_as,
)

from .reading import (
    Reading,
    opened,
    streamed,
)

MAX_HEADER = 2**16  # characters
MAX_CELL = 2**24  # characters between quotes
_SEPARATOR = re.compile(r'"?sep=(.)"?\s*')  # a first line for Excel
_FLICKR = re.compile(r"^(\S+?)#\d+\t")  # Flickr8k and 30k: no header, and `a.jpg#0` for a path


@contextmanager
def open_csv(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a table with a header. Raises UnfitFile."""
    with opened(file) as stream:
        encoding = encoding_of(stream.peek(4), reading.encoding)  # type: ignore[attr-defined]
        encoding = "utf-8-sig" if encoding == UTF8 else encoding
        with io.TextIOWrapper(stream, encoding, SPOIL, newline="") as text:
            lines = _table_rows(text)
            columns = [name.strip() for name in next(lines, [])]
            try:
                needed = reading.columns(columns)
            except UnfitFile as error:
                if fault := attempt(lambda: check_text("".join(columns))):
                    raise BadFile("unreadable header", fault) from None
                error.args = (f"{error}; if a title stands above the header, remove it",)
                raise

            def decode(cells: list[str]) -> Any:
                if len(cells) != len(columns):
                    detail = f"{len(cells)}, not {len(columns)}"
                    raise BadSample("not as many cells as columns", detail)
                row = dict(zip(columns, cells, strict=True))
                for name in needed:
                    check_text(row[name])
                return reading.decode(row)

            def path(cells: list[str]) -> Any:
                assert reading.image_path is not None
                return reading.image_path(dict(zip(columns, cells, strict=False))) or ""

            # Excel writes blank rows as `;;`
            rows = ((row if "".join(row).strip() else None, sum(map(len, row))) for row in lines)
            key = None if reading.image_path is None else path
            label = ("row ", 2)
            yield replace(streamed(file, stream, rows, decode, key, label), is_checked=True)


def _table_rows(text: IO[str]) -> Iterator[list[str]]:
    """Return the rows, of which the first is the header."""
    first = text.readline(MAX_HEADER)
    if _FLICKR.match(first):
        lines = itertools.chain(["image\tcaption", first], text)
        return (_FLICKR.sub(r"\1\t", line).split("\t", 1) for line in lines)
    if declared := _SEPARATOR.fullmatch(first):
        return _csv_rows(text.readline(MAX_HEADER), text, declared[1])
    # A table of one column has no delimiter, so that a comma in its text needs no quotes.
    return _csv_rows(first, text, max("\uffff\t,;|", key=first.count))


def _csv_rows(header: str, text: IO[str], delimiter: str) -> Iterator[list[str]]:
    """Yield a table's rows. An unclosed quote spoils its own row only, not the following ones."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL))
    waiting = deque([header])
    taken = list[str]()

    def lines() -> Iterator[str]:
        while line := waiting.popleft() if waiting else text.readline():
            taken.append(line)
            yield line

    def is_row(cells: list[str]) -> bool:
        """Many TSV files do not quote, so two stray quotes must not join their lines into a row."""
        if delimiter != "\t" or len(taken) == 1 or not width:
            return True
        widths = {line.count("\t") + 1 for line in taken if line.strip()}
        return len(cells) == width and widths != {width}

    width = 0  # of the header
    with damage_as("damaged table", csv.Error):
        while True:
            taken.clear()
            try:
                cells = next(csv.reader(lines(), delimiter=delimiter, strict=True))
            except StopIteration:
                return
            except csv.Error:
                cells = None
            if cells is None or not is_row(cells):
                # Put back the lines that the open quote swallowed, and parse its line leniently.
                waiting.extendleft(reversed(taken[1:]))
                line = taken[0].rstrip("\r\n")
                is_split = delimiter == "\t" or len(line) > MAX_CELL
                cells = (
                    line.split(delimiter)
                    if is_split
                    else next(csv.reader([line], delimiter=delimiter))
                )
            width = width or len(cells)
            yield cells
