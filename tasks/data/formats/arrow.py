"""Reads Arrow files, as `datasets` saves and caches them.

`parquet.py` uses the same helpers to turn record batches into rows.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import IO, Any

import numpy as np

from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    SPLIT,
    Chunks,
    Part,
    Record,
    damage_as,
)

from .reading import (
    Reading,
    Row,
    opened,
    peek,
    read_at,
    require,
)

BATCH_ROWS = 256  # at most so many rows become Python objects at once,
BATCH_BYTES = 2**20  # and about so many bytes


@contextmanager
def open_arrow(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open an Arrow stream or file. Raises UnfitFile if it lacks the needed columns."""
    arrow = require("pyarrow", file)
    damage = partial(damage_as, "damaged Arrow file", arrow.ArrowException, OSError)
    with opened(file) as stream:
        with damage():
            if peek(stream).startswith(b"ARROW1"):
                reader = arrow.ipc.open_file(stream)
                batches = map(reader.get_batch, range(reader.num_record_batches))
                memory = (file.size or 0) // max(1, reader.num_record_batches)
            else:
                batches = reader = arrow.ipc.open_stream(stream)
                memory = _next_batch_bytes(stream)
        columns = reading.columns(reader.schema.names)

        def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
            owns = part.owns()
            first = 0
            with damage():
                for batch in batches:
                    row_bytes = batch.nbytes / max(1, len(batch))
                    for number, row, size in own_rows(batch.select(columns), first, owns):
                        at = offset + int(row_bytes * (number - first))
                        name = f"{file.name} row {number}"
                        done = min(1.0, (at + row_bytes) / (file.size or np.inf))
                        yield Record(name, size, done, row, reading.decode, number, at)
                    first = first + len(batch)
                    offset = offset + batch.nbytes

        yield with_schema(Chunks(1, read, "stream", 2 * memory), reader.schema, columns, reading)


def _next_batch_bytes(stream: IO[bytes]) -> int:
    """Return the `bodyLength` of a stream's next message; pyarrow would read the body first."""
    start = stream.tell()
    head = read_at(stream, start, 256)[8:]
    stream.seek(start)
    try:  # the fourth field of a flatbuffer's root table
        (table,) = struct.unpack_from("<I", head)
        fields = table - struct.unpack_from("<i", head, table)[0]
        size, at = struct.unpack_from("<H8xH", head, fields)
        return struct.unpack_from("<Q", head, table + at)[0] if size >= 12 and at else 0
    except struct.error:  # it has no rows
        return 0


def own_rows(batch: Any, first: int, owns: Callable[[int], bool]) -> Iterator[tuple[int, Row, int]]:
    """Yield the number, cells and size of each row that `owns` accepts, counting from `first`."""
    step = batch_rows(batch.nbytes / max(1, len(batch)))
    for start in range(0, len(batch), step):
        piece = batch.slice(start, step)
        if owned := [at for at in range(len(piece)) if owns(first + start + at)]:
            cells = {name: _cells(piece[name], owned) for name in piece.schema.names}
            for index, at in enumerate(owned):
                row = {name: column[index] for name, column in cells.items()}
                size = sum(_size(row[name]) for name in row if name != SPLIT)
                yield first + start + at, row, size


def batch_rows(row_bytes: float) -> int:
    """Return how many rows of this mean size are converted at once."""
    return max(1, min(BATCH_ROWS, int(BATCH_BYTES / max(1, row_bytes))))


def with_schema(chunks: Chunks, schema: Any, columns: list[str], reading: Reading) -> Chunks:
    """Return `chunks` with the schema's `ClassLabel` names, and with whether images are paths."""
    classes = {}
    with suppress(ValueError, KeyError, TypeError):  # not written by `datasets`
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        classes = {
            name: feature["names"] for name, feature in features.items() if "names" in feature
        }
    has_bytes = any("binary" in str(schema.field(name).type) for name in columns)
    has_paths = reading.image_path is not None and not has_bytes
    return replace(chunks, has_paths=has_paths, is_checked=True, classes=classes)


def _cells(column: Any, own: list[int]) -> list[Any]:
    """Convert a column's cells. Lists of integers become arrays, and invalid UTF-8 stays bytes."""
    is_ids = bool(re.fullmatch(r"\w*list<\w+: u?int\d+[^<]*", str(column.type)))
    cells = []
    for at in own:
        cell = column[at]
        try:
            cells.append(np.array(cell.values) if is_ids and cell.is_valid else cell.as_py())
        except UnicodeDecodeError:
            cells.append(cell.as_buffer().to_pybytes() if hasattr(cell, "as_buffer") else None)
    has_tools = re.search(r"\b(arguments|parameters): struct", str(column.type))
    return [_without_nulls(cell) for cell in cells] if has_tools else cells


def _without_nulls(cell: Any) -> Any:
    """Remove null fields, with which Arrow pads each tool and call to match the file's others."""
    if isinstance(cell, dict):
        return {key: _without_nulls(value) for key, value in cell.items() if value is not None}
    return [_without_nulls(item) for item in cell] if isinstance(cell, list) else cell


def _size(cell: Any) -> int:
    if isinstance(cell, str):
        return len(cell) if cell.isascii() else len(cell.encode())
    if isinstance(cell, dict | list):
        return sum(map(_size, cell.values() if isinstance(cell, dict) else cell))
    return len(cell) if isinstance(cell, bytes) else getattr(cell, "nbytes", 0)
