"""The rows of a table as people save it: CSV with any usual delimiter, TSV, or JSON lines."""

from __future__ import annotations

import csv
import json
import re
from collections import deque
from collections.abc import Iterator
from typing import IO, Any

from .records import damage_as

MAX_HEADER = 2**16  # characters
_SEPARATOR = re.compile(r'"?sep=(.)"?\s*')  # a first line for Excel


def table_rows(text: IO[str]) -> Iterator[list[Any]]:
    """The names of the columns, then the cells of each row. Raises BadFile."""
    first = text.readline(MAX_HEADER)
    if first.startswith("{"):
        return _json_rows(first, text)
    if told := _SEPARATOR.fullmatch(first):
        return _csv_rows(text.readline(MAX_HEADER), text, told[1])
    return _csv_rows(first, text, max("\t,;|", key=first.count))


def _csv_rows(first: str, text: IO[str], delimiter: str) -> Iterator[list[str]]:
    """A quote that nothing closes spoils its own row only, and does not swallow the next ones."""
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
                is_tsv = delimiter == "\t"
                yield line.split("\t") if is_tsv else next(csv.reader([line], delimiter=delimiter))


def _json_rows(first: str, text: IO[str]) -> Iterator[list[Any]]:
    """The columns are the keys of the first object; a line that is none is a row of one cell."""
    with damage_as("damaged table", ValueError):
        head = json.loads(first)
    yield list(head)
    yield list(head.values())
    for line in text:
        try:
            row = json.loads(line)
            yield [row.get(name, "") for name in head]
        except (ValueError, AttributeError):
            yield [line]
