"""A whole model as a stream of bytes, for a run's result. Nothing in it is pickled.

The stream has the length of a header, the header with a record of each tensor, the values of those
records that have a dtype and no data, and a checksum of all that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any

import msgspec
import torch
import xxhash
from torch import Tensor

from dd_lightning.protocol.messages import Extra
from dd_lightning.protocol.model.result import PART_BYTES
from dd_lightning.transport.extra import dense_bytes, dtype_of
from dd_lightning.transport.extra_state import state_of

NUMBER_BYTES = 8  # of the header's length, and of the checksum


def pack(records: Sequence[Extra], read: Callable[[str], Tensor]) -> tuple[int, Iterator[bytes]]:
    """Return the stream's length, and its parts. Only one tensor at a time is read and copied."""
    header = msgspec.msgpack.encode(records)
    following = [record for record in records if record.dtype and record.data is None]

    def blocks() -> Iterator[Any]:
        yield len(header).to_bytes(NUMBER_BYTES) + header
        for record in filter(dense_bytes, following):
            yield _bytes_of(read(record.name).detach().cpu().contiguous())

    def parts() -> Iterator[bytes]:
        digest = xxhash.xxh3_64()
        for block in blocks():
            digest.update(block)
            for begin in range(0, len(block), PART_BYTES):
                yield bytes(block[begin : begin + PART_BYTES])
        yield digest.digest()

    return 2 * NUMBER_BYTES + len(header) + sum(map(dense_bytes, following)), parts()


def unpack(file: IO[bytes], length: int) -> tuple[list[Extra], dict[str, Any]]:
    """Return the records and the values in a file's next bytes.

    Raises:
        ValueError: the stream is incomplete or damaged.
    """
    begin = file.tell()
    digest = xxhash.xxh3_64()
    for done in range(0, length - NUMBER_BYTES, PART_BYTES):
        digest.update(file.read(min(PART_BYTES, length - NUMBER_BYTES - done)))
    if file.read(NUMBER_BYTES) != digest.digest():
        raise ValueError("its checksum does not match")
    file.seek(begin)
    header = file.read(int.from_bytes(file.read(NUMBER_BYTES)))
    records = msgspec.msgpack.decode(header, type=list[Extra])
    values = {}
    for record in records:
        if record.data is not None:
            values[record.name] = state_of(record)
        elif record.dtype:
            if dense_bytes(record) > length:
                raise ValueError(f"{record.name} is larger than the file")
            values[record.name] = torch.empty(record.shape, dtype=dtype_of(record), device="cpu")
            if dense_bytes(record):
                file.readinto(_bytes_of(values[record.name]))  # type: ignore[attr-defined]
    return records, values


def _bytes_of(tensor: Tensor) -> memoryview:
    return tensor.view(-1).view(torch.uint8).numpy().data
