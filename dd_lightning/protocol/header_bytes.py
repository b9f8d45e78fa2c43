"""The checksums and the compression of the bytes that travel, whatever message they hold."""

from __future__ import annotations

import zlib

import xxhash

CHECKSUM_BYTES = 4
MOST_PLAIN_BYTES = 1 << 20  # a larger header is compressed: it lists tensors, whose names are alike
MOST_INFLATED_BYTES = 32 << 20  # of such a one; a join has about 100 for each tensor


class Corrupt(ValueError):
    """Bytes that changed on their way: a checksum does not hold."""


def checksum(data: bytes | bytearray | memoryview) -> str:
    """XXH3 of the bytes, 16 hex digits: it costs as much as reading them."""
    return xxhash.xxh3_64_hexdigest(data)


def pack(body: bytes) -> bytes:
    """Return the header for a message's msgpack: compressed if it is large, and sealed."""
    if MOST_PLAIN_BYTES < len(body) <= MOST_INFLATED_BYTES:
        body = zlib.compress(body, 1)
    return seal(body)


def is_compressed(header: bytes | memoryview) -> bool:
    """Whether it begins as zlib's bytes do, and no struct in msgpack."""
    return header[:1] == b"x"


def unpack(header: bytes | memoryview) -> bytes | memoryview:
    """Return what `pack` was given. Raises Corrupt, or ValueError if it cannot be inflated."""
    body = unseal(header)
    if not is_compressed(body):
        return body
    inflater = zlib.decompressobj()
    try:
        body = inflater.decompress(body, MOST_INFLATED_BYTES)
    except zlib.error as error:
        raise ValueError(f"a compressed header is malformed: {error}") from None
    if not inflater.eof:
        raise ValueError(f"a compressed header does not end within {MOST_INFLATED_BYTES} bytes")
    return body


def seal(body: bytes) -> bytes:
    """`body` with its crc32 at the end, little-endian."""
    return body + zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "little")


def unseal(header: bytes | memoryview) -> bytes | memoryview:
    """What `seal` was given. Raises Corrupt."""
    body = header[:-CHECKSUM_BYTES]
    end = header[-CHECKSUM_BYTES:]
    if zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "little") != end:
        raise Corrupt("a header's checksum does not hold: its bytes changed on their way")
    return body
