"""Files of token ids: raw, NumPy's, llm.c's, Megatron's and datatrove's. Rows are runs of ids."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

import numpy as np

from dd_lightning.tasks.data.fetch import expect, open_file
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    BadFile,
    Chunks,
    Part,
    Record,
    UnfitFile,
    damage_as,
)

from .reading import (
    REQUEST_BYTES,
    Reading,
    chunk_count,
    opened,
    read_at,
)

TOKEN_RUN = 2**14  # ids that stay together
_HEADERS = {20240520: "<u2", 20240801: "<u4"}  # llm.c and modded-nanogpt: 256 int32 before the ids
_MEGATRON = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}  # by the code in its .idx
_TORCH_SAVE = (b"PK\x03\x04", b"\x80\x02\x8a\x0a")


@contextmanager
def open_tokens(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a file of token ids. Raises UnfitFile for weights and other numbers."""
    with opened(file, seeks=True) as stream:
        dtype, header = _layout(file, stream, reading)
        width = dtype.itemsize
        length, rest = divmod(stream.seek(0, os.SEEK_END) - header, width)
        if dtype.kind not in "iu":
            raise UnfitFile(f"numbers of type {dtype}, no token ids")
        if rest:
            raise BadFile("no whole number of token ids", f"read as {dtype}; task.data.token_dtype")
        count = chunk_count(file, length * width, reading)
        at_once = REQUEST_BYTES // width

        def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
            chunk_range = Part().share(chunk, count).of(length)
            in_chunk = part.of(len(chunk_range))
            span = chunk_range[in_chunk.start : in_chunk.stop]
            for first in span[::at_once]:
                size = min(at_once, span.stop - first) * width
                block = np.frombuffer(read_at(stream, header + first * width, size), dtype)
                for at in range(0, len(block), TOKEN_RUN):
                    ids = block[at : at + TOKEN_RUN]
                    name = f"{file.name} at token {first + at}"
                    done = (first + at + len(ids) - span.start) / len(span)
                    yield Record(name, ids.nbytes, done, ids, reading.decode)

        yield Chunks(count, read, is_checked=True)


def _layout(file: File, stream: IO[bytes], reading: Reading) -> tuple[np.dtype[Any], int]:
    """Return the dtype of the token ids and the size of the header."""
    expect(stream, 8 + 4096)
    head = stream.read(8)
    if head.startswith(_TORCH_SAVE):
        raise UnfitFile("written by torch.save, no token ids")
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
    declared = _told_dtype(file) or reading.token_dtype
    return np.dtype(declared or _raw_dtype(_without_padding(head, stream), reading.vocabulary)), 0


def _told_dtype(file: File) -> str | None:
    """Return the type that Megatron's .idx or datatrove's .metadata gives."""
    if file.url.endswith(".bin"):
        head = _head(file.url.removesuffix(".bin") + ".idx", 18)
        return _MEGATRON.get(head[-1]) if head.startswith(b"MMIDIDX") else None
    if file.url.endswith(".ds"):  # its first line is `tokenizer|bytes of an id`
        match = re.match(rb".*\|([24])\s", _head(file.url + ".metadata", 1024))
        return f"<u{match[1].decode()}" if match else None
    return None


def _head(url: str, count: int) -> bytes:
    """Return the first bytes of a file, or b"" if it is missing."""
    try:
        with open_file(url) as stream:
            return read_at(stream, 0, count)
    except FileNotFoundError:
        return b""
    except ValueError as error:  # a store without the right to list says 403 for 404
        if isinstance(error.__cause__, FileNotFoundError | PermissionError):
            return b""
        raise


def _without_padding(head: bytes, stream: IO[bytes]) -> bytes:
    """Return the first groups of 8 bytes that are not all 0, from 8 MB at most."""
    for _ in range(2048):
        if len(head) >= 1024 or not (block := stream.read(4096)):
            break
        groups = np.frombuffer(block, np.uint64, len(block) // 8)
        head += groups[groups != 0].tobytes()
    return head


def _raw_dtype(head: bytes, vocabulary: int) -> str:
    """Guess the dtype of a raw token file from its first bytes.

    The narrowest type that fits the vocabulary is taken, unless every second id would then be 0:
    numpy and torch write 32 or 64 bits by default.
    """
    for name in ("uint16", "uint32") if vocabulary <= 2**16 else ("uint32",):
        ids = np.frombuffer(head[: len(head) // 8 * 8], name)
        if ids[1::2].any() or np.count_nonzero(ids) < 16:  # so few tell nothing
            return name
    return "int64"
