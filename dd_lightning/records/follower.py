"""Reads a tape once, however often its reader is restarted, by saving the reader with its offset.

The saved file is a cache. If it is missing, damaged, or from another tape or release, the tape is
read from its beginning. It is JSON, since it may come from a mirror, and is never unpickled.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from dd_lightning.files import write_atomically
from dd_lightning.records.bounded import Downsampled
from dd_lightning.records.tape import Event, parse_event, without_secrets
from dd_lightning.records.tape_parts import read_lines
from dd_lightning.version import __version__

LEAST_SAVED_BYTES = 1 << 20  # so much of a tape is read again in no time
_CONTAINERS: dict[str, Any] = {
    kind.__name__: kind for kind in (list, tuple, set, dict, Counter, float)
}
_CLASSES: dict[str, Any] = {}


def savable[State](kind: type[State]) -> type[State]:
    """Allow a class in a saved state. It is a named tuple, or needs no arguments."""
    _CLASSES[kind.__name__] = kind
    return kind


class Position(NamedTuple):
    """How far a tape was read. Its last line tells this tape from any other."""

    offset: int = 0
    lines: int = 0
    last_length: int = 0
    last_crc: int = 0


class Follower[State]:
    """Holds a `state` and the position in `tape` up to which the caller has updated it."""

    def __init__(self, tape: Path, file: Path, state: State) -> None:
        self.state = state
        self.position = Position()
        self.saved_offset = 0
        self._tape = tape
        self._file = file

    def events(self) -> Iterator[Event]:
        """Yield the events that are new. Raises TapeError or OSError."""
        offset, number, *_ = self.position
        for line in read_lines(self._tape, offset):
            offset = offset + len(line)
            number = number + 1
            event = parse_event(line, self._tape, number)
            self.position = Position(offset, number, len(line), zlib.crc32(line))
            yield without_secrets(event)  # by today's rules, whichever have masked it before

    def save(self) -> None:
        """Save the state, if enough was read since the last time and the disk takes it."""
        if self.position.offset - self.saved_offset <= LEAST_SAVED_BYTES:
            return
        state = json.dumps([self.position, _to_json(self.state)], separators=(",", ":")).encode()
        with contextlib.suppress(OSError):  # the folder may be read-only, or the disk full
            self._file.parent.mkdir(exist_ok=True)
            write_atomically(self._file, b"[%s,\n%s]" % (_seal(state), state))
            self.saved_offset = self.position.offset

    def load(self) -> bool:
        """Go on from the saved state. Returns False if there is none that fits the tape."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            seal, text = self._file.read_bytes()[1:-1].split(b",\n")
            if seal == _seal(text):
                numbers, state = json.loads(text)
                position = Position(*numbers)
                last = next(read_lines(self._tape, position.offset - position.last_length), b"")
                if zlib.crc32(last) == position.last_crc:
                    self.state = _from_json(state)
                    self.position = position
                    self.saved_offset = position.offset
                    return True
        return False


def _seal(state: bytes) -> bytes:
    return json.dumps({"release": __version__, "crc": zlib.crc32(state)}).encode()


def _to_json(value: Any) -> Any:
    """Encode a value as [type, content]; numbers, strings and None stay as they are."""
    if value is None or isinstance(value, (str, int, float)):
        return value
    name = type(value).__name__
    if isinstance(value, Downsampled):
        return [name, value, vars(value)]
    if isinstance(value, dict):
        items = [[_to_json(key), _to_json(item)] for key, item in value.items()]
        made_by = getattr(value, "default_factory", None)
        return [name, items] if made_by is None else [name, items, made_by.__name__]
    if isinstance(value, (list, tuple, set)):
        return [name, [_to_json(item) for item in value]]
    assert name in _CLASSES, f"{name} is not marked as savable"
    return [name, {field: _to_json(getattr(value, field)) for field in _fields(value)}]


def _from_json(value: Any) -> Any:
    """Reverse `_to_json`. Only containers and `savable` classes can be created."""
    if not isinstance(value, list):
        return value
    name, content, *more = value
    if name == Downsampled.__name__:
        curve: Downsampled[Any] = Downsampled(**more[0])
        curve.extend(map(tuple, content))
        return curve
    if name in _CLASSES:
        if issubclass(_CLASSES[name], tuple):
            return _CLASSES[name](*map(_from_json, content))
        made = _CLASSES[name]()
        for field in _fields(made):
            setattr(made, field, _from_json(content[field]))
        return made
    if name in ("list", "tuple", "set"):
        return _CONTAINERS[name](map(_from_json, content))
    items = {_from_json(key): _from_json(item) for key, item in content}
    if more:
        return defaultdict((_CONTAINERS | _CLASSES)[more[0]], items)
    return _CONTAINERS[name](items)


def _fields(value: Any) -> list[str]:
    return list(getattr(value, "__slots__", None) or vars(value))
