"""Where the event log (the tape) is stored: new lines in `tape.jsonl`, older ones in gzip files.

    tape.jsonl.parts/OFFSET-CRC.jsonl.gz    whole lines from that offset on; never changed
    tape.jsonl                              the rest, after a header that names its offset

An *offset* counts the bytes of the tape as if nothing were compressed, so a reader's position stays
valid while lines move into parts. The header is the tape's `run` row with the field `offset`; a
tape without parts has none. Replacing `tape.jsonl` is the one step that commits new parts: a part
at or beyond its offset was left by a crash, and is ignored.
"""

from __future__ import annotations

import errno
import gzip
import json
import logging
import os
import re
import sys
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec

from dd_lightning.checksums import sealed, unsealed
from dd_lightning.errors import SettingError
from dd_lightning.files import sync_folder, write_atomically
from dd_lightning.stored.event_log import FIRST_COMPRESSED

log = logging.getLogger(__name__)
PART_NAME = r"\d{15}-[0-9a-f]{8}\.jsonl\.gz"
_HEADER = re.compile(rb'\{"event":"run","offset":(\d+),')


class TapeError(SettingError):
    """The tape cannot be read or written: where, and why."""


class Header(NamedTuple):
    """What the first line of `tape.jsonl` says. Both numbers are 0 if the tape has no parts."""

    offset: int  # of the line after the header
    length: int  # of the header, in bytes

    def position(self, offset: int) -> int:
        """Return where an offset of the tape lies in `tape.jsonl`."""
        return offset - self.offset + self.length


def parse_row(line: bytes) -> dict[str, Any] | None:
    """Return the JSON object in a line, or None if it is none or fails its checksum."""
    try:
        text = unsealed(line.rstrip())
        try:
            row = msgspec.json.decode(text)
        except (msgspec.DecodeError, ValueError):
            row = json.loads(text)  # it also takes NaN, and the escapes of a name that is not UTF-8
    except ValueError:
        return None
    return row if isinstance(row, dict) else None


def read_header(file: IO[bytes]) -> Header:
    """Read the header of an open `tape.jsonl`."""
    file.seek(0)
    line = file.readline()
    if not line.endswith(b"\n"):
        return Header(0, 0)
    if parse_row(line) is None and (parts := list_parts(Path(file.name), sys.maxsize)):
        begin, last = parts.popitem()  # the header is damaged, and the parts end where it said
        with open(last, "rb") as part:
            part.seek(-4, os.SEEK_END)  # gzip ends with the size of its content
            return Header(begin + int.from_bytes(part.read(), "little"), len(line))
    found = _HEADER.match(line)
    return Header(int(found[1]), len(line)) if found else Header(0, 0)


def make_header(first_line: bytes, offset: int) -> bytes:
    """Return the header for `offset`, given the tape's `run` row or an earlier header."""
    row = parse_row(first_line) or {}
    own = {"event": "run", "offset": offset, "schema": max(FIRST_COMPRESSED, row.get("schema", 0))}
    # The first `own` puts its keys in front, where `_HEADER` looks, and the second sets the values.
    return sealed(json.dumps(own | row | own, separators=(",", ":")).encode()) + b"\n"


def uncompressed(tape: Path) -> range:
    """Return the offsets of the whole lines in `tape.jsonl`. Its `stop` is the tape's end."""
    try:
        with open(tape, "rb") as file:
            header = read_header(file)
            end = file.seek(0, os.SEEK_END)
            while end:  # search backwards for the last newline, block by block
                begin = file.seek(max(0, end - 4096))
                end = begin + file.read(end - begin).rfind(b"\n") + 1
                if end > begin:
                    break
    except FileNotFoundError:
        return range(0)
    return range(header.offset, header.offset + end - header.length)


def parts_folder(tape: Path) -> Path:
    """Return the folder of a tape's compressed parts, which need not exist."""
    return tape.with_name(f"{tape.name}.parts")


def offset_of(part: str | Path) -> int:
    """Return the offset of a part's first line."""
    return int(Path(part).name.partition("-")[0])


def list_parts(tape: Path, before: int) -> dict[int, Path]:
    """Return the parts that begin before an offset, by their offsets and in order."""
    paths = sorted(
        path for path in parts_folder(tape).glob("*") if re.fullmatch(PART_NAME, path.name)
    )
    return {offset_of(path): path for path in paths if offset_of(path) < before}


def write_part(tape: Path, offset: int, lines: bytes) -> None:
    """Compress lines into a part, and force it to the disk. Raises OSError."""
    parts_folder(tape).mkdir(exist_ok=True)
    path = parts_folder(tape) / f"{offset:015d}-{zlib.crc32(lines):08x}.jsonl.gz"
    write_atomically(path, gzip.compress(lines, compresslevel=6, mtime=0))
    sync_folder(tape.parent)


def remove_uncommitted(tape: Path) -> None:
    """Delete what an unfinished compression has left. Only the tape's writer may call this."""
    with open(tape, "rb") as file:
        committed = read_header(file).offset
    for path in parts_folder(tape).glob("*"):
        if re.match(PART_NAME, path.name) and offset_of(path) >= committed:
            path.unlink()
    for path in tape.parent.glob(f"{tape.name}.*.partial"):
        path.unlink()


def read_lines(tape: Path, offset: int = 0) -> Iterator[bytes]:
    """Yield the whole lines from an offset on. The tape may be written and compressed meanwhile.

    A damaged part counts as one blank line of its length, which no reader takes for a row.

    Raises:
        TapeError: a part that is needed is missing.
    """
    with open(tape, "rb") as file:
        header = read_header(file)
        if offset < header.offset:
            yield from _read_parts(tape, offset, header.offset)
        file.seek(header.position(max(offset, header.offset)))
        for line in file:
            if not line.endswith(b"\n"):
                return
            yield line


def _read_parts(tape: Path, offset: int, end: int) -> Iterator[bytes]:
    parts = list_parts(tape, end)
    begin = max((start for start in parts if start <= offset), default=0)
    while begin != end:
        if (path := parts.pop(begin, None)) is None:
            raise TapeError(
                f"{parts_folder(tape)} lacks the file {begin:015d}-*.jsonl.gz, which holds older "
                f"rows of the event log. Put it back; that folder belongs beside {tape.name}."
            )
        try:
            lines = gzip.decompress(path.read_bytes())  # whole, so that its checksum comes first
        except (gzip.BadGzipFile, EOFError, zlib.error):
            lines = b""
        if not lines:
            log.warning("%s is damaged, so its rows of the event log are left out", path)
            following = min((start for start in parts if start > begin), default=end)
            lines = b"\n".rjust(following - begin)
        yield from lines[max(0, offset - begin) :].splitlines(keepends=True)
        begin += len(lines)


def move_tape(tape: Path, target: Path) -> None:
    """Rename a tape and its parts, whichever of the two exist."""
    for old, new in ((tape, target), (parts_folder(tape), parts_folder(target))):
        if old.exists():
            old.rename(new)


@dataclass(slots=True)
class NewRows:
    """Reads the lines that were added to a file, or to a tape, since the last call.

    Args:
        offset: bytes to skip.
        wanted: beginnings of the lines to read; others are passed over.
    """

    path: Path
    offset: int = 0
    wanted: tuple[bytes, ...] = (b"",)

    def read(self) -> list[dict[str, Any]]:
        """New whole lines; none where there is no file (yet)."""
        lines = []
        try:
            for line in read_lines(self.path, self.offset):
                self.offset += len(line)
                lines += [line] if line.startswith(self.wanted) else []
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):  # on NFS: it was just replaced
                raise
        return [json.loads(line) for line in lines]
