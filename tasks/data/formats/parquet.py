"""Parquet, by pyarrow: a chunk is a row group, of which only the needed columns are fetched."""

from __future__ import annotations

import io
import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO

from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    Chunks,
    Part,
    Record,
    damage_as,
)

from .arrow import batch_rows, own_rows, with_schema
from .reading import (
    REQUEST_BYTES,
    Reading,
    opened,
    read_at,
    require,
)

PAGE_ROWS = 1024  # pyarrow ends a page only after so many values, however large they are
PAGE_COPIES = 3  # a reader holds a page compressed, unpacked and as a dictionary


class _Exact(io.RawIOBase):
    """A stream that fetches what pyarrow asks for, and does not read ahead."""

    def __init__(self, stream: IO[bytes]) -> None:
        super().__init__()
        self._stream = stream

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._stream.seek(offset, whence)

    def read(self, size: int = -1) -> bytes:
        return read_at(self._stream, self._stream.tell(), size)


@contextmanager
def open_parquet(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a Parquet file. Raises UnfitFile if it lacks the needed columns."""
    arrow = require("pyarrow", file)
    parquet = require("pyarrow.parquet", file)
    damage = partial(damage_as, "damaged parquet file", arrow.ArrowException, OSError)
    with opened(file, seeks=True) as stream:
        with damage():  # buffered: a row group may have a gigabyte
            footer = parquet.read_metadata(arrow.BufferReader(_footer(stream)))
            source = arrow.PythonFile(_Exact(stream), "r")
            options = {"metadata": footer, "buffer_size": REQUEST_BYTES, "pre_buffer": False}
            schema = parquet.ParquetFile(source, **options).schema_arrow
        columns = reading.columns(schema.names)
        groups = [footer.row_group(index) for index in range(footer.num_row_groups)]
        counts = [group.num_rows for group in groups]
        row_bytes = [group.total_byte_size / max(1, group.num_rows) for group in groups]
        firsts = [0, *itertools.accumulate(counts)]

        def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
            """Yield a reader's `part` of one row group. `offset` is only for formats that jump."""
            first = firsts[chunk]  # the file's number of the next batch's first row
            span, owns = _rows_to_read(file, part, first, counts[chunk])
            # Dictionary encoding hides the size of images that repeat, so few are read at once.
            rows = min(batch_rows(row_bytes[chunk]), 8 if reading.image_path else PAGE_ROWS)
            with damage():
                table = parquet.ParquetFile(source, **options)
                if not span:
                    return
                for batch in table.iter_batches(rows, [chunk], columns, use_threads=False):
                    for number, row, size in own_rows(batch, first, owns):
                        name = f"{file.name} row {number}"
                        done = (number + 1 - span.start) / len(span)
                        yield Record(name, size, done, row, decode=reading.decode, number=number)
                    first += len(batch)
                    if first >= span.stop:
                        return

        page_bytes = (
            mean_bytes * min(PAGE_ROWS, count)
            for mean_bytes, count in zip(row_bytes, counts, strict=True)
        )
        memory_bytes = int(PAGE_COPIES * max(page_bytes, default=0))
        chunks = Chunks(len(groups), read, access="group", memory_bytes=memory_bytes)
        yield with_schema(chunks, schema, columns, reading)


def _rows_to_read(
    file: File, part: Part, first: int, count: int
) -> tuple[range, Callable[[int], bool]]:
    """Return the rows that a reader passes over in a group, and the test for those that it keeps.

    With shuffling, every reader keeps scattered rows of the whole group, which are a fair sample
    even if the group is sorted. In sequential order, each reader takes a range of rows.
    """
    is_shuffled = bool(file.pieces)  # only a shuffled file is dealt in pieces
    in_group = (Part() if is_shuffled else part).of(count)
    span = range(first + in_group.start, first + in_group.stop)
    return span, part.owns() if is_shuffled else span.__contains__


def _footer(stream: IO[bytes]) -> bytes:
    """Read the file's footer and no more; pyarrow would fetch 64 kB even for a short one.

    A file ends with the footer, its length in four bytes, and "PAR1". Of a damaged file only the
    last eight bytes are returned, so that pyarrow raises its own error.
    """
    size = stream.seek(0, os.SEEK_END)
    end = read_at(stream, max(0, size - 8), 8)
    length = int.from_bytes(end[:4], "little")
    is_whole = end.endswith(b"PAR1") and length <= size - 8
    return read_at(stream, size - 8 - length, length) + end if is_whole else end
