"""Reads webdataset tars. A row holds one sample's files, keyed by their extensions."""

from __future__ import annotations

import re
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import IO, Any

import numpy as np

from dd_lightning.tasks.data.fetch import expect
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
)
from dd_lightning.tasks.data.records import (
    BadFile,
    Chunks,
    Part,
    Record,
    damage_as,
)

from .reading import (
    BLOCK_BYTES,
    MAX_ROW_BYTES,
    Numbers,
    Reading,
    opened,
)

PACKED_TARS = (".tgz", ".tar.gz", ".tar.bz2", ".tar.xz")
IMAGE_FIELDS = tuple(suffix[1:] for suffix in IMAGE_SUFFIXES)
_PICTURE = re.compile(r"(images?|img|input|original|photo|picture|rgb)?[-_.]?\d*\.\w+")
Fields = Mapping[str, bytes]


@contextmanager
def open_tar(file: File, reading: Reading) -> Iterator[Chunks]:
    """Open a tar, or the output of a `pipe:`."""
    with opened(file) as stream:

        def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
            owns = part.owns()
            numbers = Numbers()
            if offset:
                stream.seek(offset)
            for key, fields, at in _samples(stream):
                expect(stream, offset + 4 * at + BLOCK_BYTES)  # whoever stops early fetches little
                image = (images_of(fields) or [key.encode(errors="surrogateescape")])[0]
                if owns(number := numbers.of(image)):
                    size = sum(map(len, fields.values()))
                    done = stream.tell() / (file.size or np.inf)
                    name = f"{key} in {file.name}"
                    yield Record(name, size, done, fields, reading.decode, number, offset + at)

        expect(stream, BLOCK_BYTES)
        # Only an uncompressed tar, which has this magic in its header, can be entered midway.
        can_jump = stream.seekable() and stream.peek(512)[257:262] == b"ustar"  # type: ignore[attr-defined]
        yield Chunks(1, read, "stream", can_jump=can_jump)


def images_of(fields: Fields) -> list[bytes]:
    """Return a sample's one image, or else its numbered images, such as `0.jpg` and `1.jpg`."""
    plain = [fields[name] for name in IMAGE_FIELDS if name in fields]
    if plain:
        return plain[:1]
    names = [name for name in fields if name.endswith(IMAGE_SUFFIXES)]
    if len(names) == 1 and not _PICTURE.fullmatch(names[0]):  # such as the mask `seg.png`
        return []
    return [fields[name] for name in sorted(names, key=lambda name: (name.rfind("."), name))]


class _Header(tarfile.TarInfo):
    """Records the tar's end mark, since tarfile does not notice truncation inside a header."""

    @classmethod
    def fromtarfile(cls, tar: Any) -> Any:
        try:
            return super().fromtarfile(tar)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]
            tar.has_end_mark = True
            raise


def _samples(stream: IO[bytes]) -> Iterator[tuple[str, Fields, int]]:
    """Yield each sample's key, fields and offset. A sample is a run of consecutive files whose
    names agree up to the first dot.

    Raises:
        BadFile: the stream is not a tar, or is truncated. Earlier samples are yielded first.
    """
    key = ""
    fields = dict[str, bytes]()
    damage = None
    start = 0
    try:
        for name, content, offset in _members(stream):
            folder, slash, base = name.rpartition("/")
            stem, _, field = base.partition(".")
            begins_sample = folder + slash + stem != key or field.lower() in fields
            if fields and begins_sample:
                yield key, fields, start
                fields = {}
            if not fields:
                start = offset
            key = folder + slash + stem
            fields[field.lower()] = content
    except BadFile as error:
        damage = error
    if fields:
        yield key, fields, start
    if damage is not None:
        raise damage


def _members(stream: IO[bytes]) -> Iterator[tuple[str, bytes, int]]:
    """Yield each regular file's name, content and offset, except hidden files and metadata."""
    with damage_as("no tar", tarfile.TarError):
        tar: Any = tarfile.open(fileobj=stream, mode="r|*", tarinfo=_Header)  # noqa: SIM115
    with tar, damage_as("tar is cut off", tarfile.TarError, EOFError, zlib.error):
        while (member := tar.next()) is not None:
            tar.members.clear()  # it would keep every header
            if member.size > MAX_ROW_BYTES:
                raise BadFile("too large a file in a tar", f"{member.name}: {member.size:,} bytes")
            if member.isreg() and not re.search(r"(^|/)(\.[^/]*|__[^/]*__)$", member.name):
                yield member.name, tar.extractfile(member).read(), member.offset
    if not getattr(tar, "has_end_mark", False):
        raise BadFile("tar is cut off", "it has no end mark")
