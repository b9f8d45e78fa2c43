"""Tables as people save them: CSV with any usual delimiter, or TSV."""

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

from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    BadSample,
    Chunks,
    damage_as,
    wide_encoding,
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
    """Open a table whose first line names the columns. Raises UnfitFile by these."""
    with opened(file) as stream:
        encoding = wide_encoding(stream.peek(256)[:256]) or "utf-8-sig"  # type: ignore[attr-defined]
        errors = "surrogateescape" if encoding == "utf-8-sig" else "replace"
        with io.TextIOWrapper(stream, encoding, errors, newline="") as text:
            lines = _table_rows(text)
            columns = [name.strip() for name in next(lines, [])]
            reading.columns(columns)

            def decode(cells: list[str]) -> Any:
                if len(cells) != len(columns):
                    detail = f"{len(cells)}, not {len(columns)}"
                    raise BadSample("not as many cells as columns", detail)
                return reading.decode(dict(zip(columns, cells, strict=True)))

            def path(cells: list[str]) -> Any:
                assert reading.image_path is not None
                return reading.image_path(dict(zip(columns, cells, strict=False))) or ""

            # Excel writes blank rows as `;;`
            rows = ((row if "".join(row).strip() else None, sum(map(len, row))) for row in lines)
            key = None if reading.image_path is None else path
            yield replace(streamed(file, stream, rows, decode, key, ("row ", 2)), is_checked=True)


def _table_rows(text: IO[str]) -> Iterator[list[str]]:
    """The names of the columns, then the cells of each row. Raises BadFile."""
    first = text.readline(MAX_HEADER)
    if _FLICKR.match(first):
        lines = itertools.chain(["image\tcaption", first], text)
        return (_FLICKR.sub(r"\1\t", line).split("\t", 1) for line in lines)
    if told := _SEPARATOR.fullmatch(first):
        return _csv_rows(text.readline(MAX_HEADER), text, told[1])
    # A table of one column has no delimiter, so that a comma in its text needs no quotes.
    return _csv_rows(first, text, max("\0\t,;|", key=first.count))


def _csv_rows(first: str, text: IO[str], delimiter: str) -> Iterator[list[str]]:
    """A quote that nothing closes spoils its own row only, and does not swallow the next ones."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_CELL))
    waiting, taken = deque([first]), list[str]()

    def lines() -> Iterator[str]:
        while line := waiting.popleft() if waiting else text.readline():
            taken.append(line)
            yield line
            if delimiter == "\t":  # a row of a TSV is one line
                return

    with damage_as("damaged table", csv.Error):
        while True:
            taken.clear()
            try:
                yield next(csv.reader(lines(), delimiter=delimiter, strict=True))
            except StopIteration:
                return
            except csv.Error:
                waiting.extendleft(reversed(taken[1:]))
                line = taken[0].rstrip("\r\n")
                is_split = delimiter == "\t" or len(line) > MAX_CELL
                yield (
                    line.split(delimiter)
                    if is_split
                    else next(csv.reader([line], delimiter=delimiter))
                )
