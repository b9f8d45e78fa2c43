"""The summary of a run, kept up to date while the run lasts, so that its end reads no whole tape.

A thread follows the tape. What it has counted is saved in `syncer/summary_state.json`, from which
the next start of the syncer goes on. That file is a cache: without it the tape is read again,
beside the run.
"""

from __future__ import annotations

import contextlib
import json
import threading
import zlib
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

from dd_lightning.files import write_atomically
from dd_lightning.records import incidents, summary
from dd_lightning.records.summary import RunReader, summarize
from dd_lightning.records.tape import TAPE, read_tape
from dd_lightning.version import __version__

STATE = "syncer/summary_state.json"
EVERY_S = 30.0  # between two looks at the tape
BATCH_BYTES = 64 << 10  # read at a time; then the other threads get the interpreter
PAUSE_S = 0.005
LEAST_SAVED_BYTES = 1 << 20  # a shorter tape is read again in no time
TAIL_BYTES = 4096  # by which a state knows its tape
_CONTAINERS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, dict, Counter)}
_CLASSES: dict[str, Any] = {
    name: kind
    for name, kind in vars(summary).items()
    if isinstance(kind, type) and kind.__module__ in (summary.__name__, incidents.__name__)
}


class RunningSummary:
    """Follows the tape in `run_dir` from now on."""

    def __init__(self, run_dir: Path) -> None:
        self._tape, self._state = run_dir / TAPE, run_dir / STATE
        self._reader: RunReader | None = RunReader(keeps_merges=False)  # None: a line was no event
        self._offset = 0
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="syncer-summary", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop following the tape, and save the counts."""
        self._stopped.set()
        self._thread.join(EVERY_S)

    def finish(self) -> dict[str, Any]:
        """Return the summary of the whole tape.

        Raises TapeError or OSError if that cannot be read.
        """
        self.stop()
        if not self._thread.is_alive():
            while self._read_batch():
                pass
            self._save()
            if self._reader is not None and self._reader.has_all_ledgers:
                return self._reader.summary()
        return summarize(read_tape(self._tape))  # a syncer that has failed wrote no ledgers

    def _follow(self) -> None:
        self._load()
        while not self._stopped.is_set():
            with contextlib.suppress(OSError):  # the folder may be away
                while self._read_batch() and not self._stopped.wait(PAUSE_S):
                    pass
            self._save()
            self._stopped.wait(EVERY_S)

    def _read_batch(self) -> bool:
        """Count the tape's next lines, and return whether there was a complete one."""
        with open(self._tape, "rb") as file:
            file.seek(self._offset)
            lines = [line for line in file.readlines(BATCH_BYTES) if line.endswith(b"\n")]
        if self._reader is None or not lines:
            return False
        try:
            for line in lines:
                self._reader.feed(json.loads(line))
        except (ValueError, KeyError, TypeError):  # `read_tape` will say what is wrong
            self._reader = None
        self._offset += sum(map(len, lines))
        return True

    def _identity(self, offset: int) -> list[Any]:
        with open(self._tape, "rb") as file:
            begin = file.seek(max(0, offset - TAIL_BYTES))
            return [__version__, offset, zlib.crc32(file.read(offset - begin))]

    def _save(self) -> None:
        if self._reader is not None and self._offset >= LEAST_SAVED_BYTES:
            with contextlib.suppress(OSError):  # the syncer warns of its disk
                state = {"of": self._identity(self._offset), "reader": _to_json(self._reader)}
                write_atomically(self._state, json.dumps(state))

    def _load(self) -> None:
        """Restore the saved counts, unless they are damaged or from another tape or release."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            state = json.loads(self._state.read_bytes())
            offset = state["of"][1]
            if state["of"] == self._identity(offset):
                self._reader, self._offset = _from_json(state["reader"]), offset


def _to_json(value: Any) -> Any:
    """Encode a value as [type, content]; numbers, strings and None stay as they are."""
    if isinstance(value, str | int | float | None):
        return value
    name = type(value).__name__
    if isinstance(value, dict):
        items = [[_to_json(key), _to_json(item)] for key, item in value.items()]
        made_by = getattr(value, "default_factory", None)
        return [name, items] if made_by is None else [name, items, made_by.__name__]
    if isinstance(value, list | tuple | set):
        return [name, [_to_json(item) for item in value]]
    return [name, {field: _to_json(getattr(value, field)) for field in _fields(value)}]


def _from_json(value: Any) -> Any:
    """Reverse `_to_json`. Only containers and the classes of `summary.py` can be created."""
    if not isinstance(value, list):
        return value
    name, content, *made_by = value
    if name in _CLASSES:
        made = _CLASSES[name]()
        for field in _fields(made):
            setattr(made, field, _from_json(content[field]))
        return made
    if name in ("list", "tuple", "set"):
        return _CONTAINERS[name](map(_from_json, content))
    items = {_from_json(key): _from_json(item) for key, item in content}
    if made_by:
        return defaultdict((_CONTAINERS | _CLASSES)[made_by[0]], items)
    return _CONTAINERS[name](items)


def _fields(value: Any) -> list[str]:
    return list(getattr(value, "__slots__", None) or vars(value))
