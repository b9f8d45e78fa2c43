"""The tape of a run: an append-only file of JSON lines, `tape.jsonl`.

The syncer writes an event for everything that happens. Summary, loggers, report and replay are made
from the tape alone. This file has the events with their fields, the writer, and the readers.
`tape_parts.py` says how old rows are stored.
"""

from __future__ import annotations

import contextlib
import json
import math
import mmap
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from io import FileIO
from pathlib import Path
from typing import IO, Any

from dd_lightning import crash_points
from dd_lightning.checksums import sealed
from dd_lightning.errors import SettingError
from dd_lightning.files import naming_errors, replacing, sync_folder
from dd_lightning.records import tape_parts
from dd_lightning.records.tape_parts import TapeError
from dd_lightning.settings.masking import mask, mask_text
from dd_lightning.stored.event_log import SCHEMA, migrate_row

# Files in the folder of a run
TAPE = "tape.jsonl"
EVALUATIONS = "evaluations.jsonl"  # written by the evaluator; copied to the tape when the run ends
SUMMARY = "summary.json"
PAGE = "report.html"
FIGURES = "figures"  # a folder
LATER_SYNCER = re.compile(r"shard-[1-9]\d*-of-\d+")  # its folder has a tape, but is no run

MOST_WAITING_BYTES = 16 << 20  # of events in memory while the disk is full: hours of a run
PART_BYTES = 16 << 20  # of rows in a compressed part
RECENT_BYTES = 4 << 20  # of the newest rows, which are never compressed

# What each event must have beside `event` and `t_s` (seconds since the run's start). It may have
# more.
FIELDS: dict[str, tuple[str, ...]] = {
    event: tuple(names.split())
    for event, names in {
        "run": "schema config seed versions",
        "syncer_start": "epoch versions",
        "layout": "fragments averaged elements fingerprint",
        "start": "epoch training",
        "join": "learner generation cause continues state_from state_step data_position",
        "state": "learner generation state",
        "leave": "learner generation cause",
        "dead": "learner generation cause",
        "refused": "reason count",
        "warning": "text",
        "note": "text",  # such as which settings the run itself has chosen, and why
        "fate": "fate why tensors",  # of tensors that the outer optimizer does not merge
        "donation": "learner donor transfer outcome",
        "learner_checkpoint": "learner generation step",
        "clock": "learner generation step clock",  # from that step on its schedule follows this
        "hand": "learner generation deck hand",  # the places of a data set that it goes on with
        "link": "learner up_bits up_share down_bits down_share",
        "rounded": "learner generation fragment version",  # it was sent that version in 8 bits
        "learner_stats": "learner generation step odometer",
        "round_open": "epoch round fragment roster quorum",
        "round_cancelled": "epoch round fragment",
        "contribution": "epoch round fragment learner generation step steps tokens base_version "
        "digest verdict",
        "merge": "epoch round fragment version contributors quorum_s grace_s agreement digest",
        "apply": "learner generation step epoch fragment version",
        # data-parallel runs only: a step that `members` made together, with the tokens of each
        "all_reduce": "step members tokens compute_s reduce_s",
        # data-parallel runs only: everybody goes back to the checkpoint of `step`
        "rewind": "step steps_lost cause",
        "guard": "learner step kept_out",  # it was found faulty, and reloads or is kept out
        "install": "learner generation step versions",  # it took all fragments at once
        "reload": "learner generation step fragment version",  # a part of all of Θ, taken anew
        "rollback": "from_step to_step left",  # left: the newest checkpoint before it
        "setting": "key old new resumed_from",  # a resume from that step has changed it
        "settings_taken": "learner keys step",  # from that step on it has their new values
        "ruined": "text",  # why the model looks ruined; "": it no longer does
        "lost": "learner generation fragment tokens cause",
        "ledger": "learner fragments",
        "forgotten": "learner",  # gone for good: only its part of the totals is kept
        "fault": "kind target planned fired",  # fired: when, null if it did not happen
        "checkpoint": "epoch file tokens_merged",
        "cut": "cut state",  # state: asked | recorded | done | failed
        "evaluation": "file loss metrics",
        "run_end": "status",
    }.items()
}

Event = Mapping[str, Any]  # a line of the tape
DAMAGED = "damaged"  # a field of the warning that readers get in place of a damaged row


# --- Writing --------------------------------------------------------------------------------------


class TapeWriter:
    """Appends events to the tape at `path`.

    Each event is handed to the operating system before `write` returns; `sync` forces it to the
    disk. If a crash left half a line at the end, opening the tape cuts it off.

    A full disk does not end the run: events wait in memory and are written, in order, once there is
    space again. They are lost if the process dies before that. When more than
    `MOST_WAITING_BYTES` wait, writing raises, because a tape with a hole in it cannot be trusted.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self.error: OSError | None = None  # why events wait
        self._waiting = bytearray()  # rows, the first of them perhaps without its beginning
        # `compress` replaces the file from another thread. Writing never waits for an fsync.
        self._syncing, self._writing = threading.Lock(), threading.Lock()
        # Unbuffered: if the disk refuses a row, we have to know how much of it was written.
        with naming_errors(self.path):
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._file: FileIO = open(self.path, "ab+", buffering=0)  # noqa: SIM115 (for the run)
        if self._file.seek(0, os.SEEK_END):
            with mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_READ) as content:
                whole = content.rfind(b"\n") + 1
            self._file.truncate(whole)
        self.is_new = self._file.seek(0, os.SEEK_END) == 0

    def write(self, event: str, t_s: float, **fields: Any) -> None:
        """Append one event.

        Raises:
            ValueError: the event is unknown, or lacks one of its `FIELDS`.
            TapeError: the disk is full, and too many events wait.
        """
        if event not in FIELDS:
            raise ValueError(f"the event {event!r} is unknown; allowed: {', '.join(FIELDS)}")
        missing = [name for name in FIELDS[event] if name not in fields]
        if missing:
            raise ValueError(f"the event {event!r} lacks {', '.join(missing)}")
        record = {"event": event, "t_s": round(t_s, 6), **clean(without_secrets(fields))}
        row = sealed(json.dumps(record, separators=(",", ":"), allow_nan=False).encode()) + b"\n"
        if crash_points.is_next("tape.half_row"):
            self._file.write(row[: len(row) // 2])
        crash_points.reach("tape.half_row")
        self._waiting += row
        if not self.flush() and len(self._waiting) > MOST_WAITING_BYTES:
            raise TapeError(
                f"{self.path} cannot be written ({self.error}), and {self.num_waiting} rows wait "
                f"for it, more than {MOST_WAITING_BYTES} bytes: the run ends here rather "
                "than with a hole in its event log. Free space, then resume it."
            )

    def flush(self) -> bool:
        """Write the events that wait. Returns False if some of them still have to."""
        try:
            while self._waiting:
                with self._writing:
                    written = self._file.write(self._waiting)  # a part, if the disk becomes full
                del self._waiting[:written]
        except OSError as error:
            self.error = error
            return False
        self.error = None
        return True

    @property
    def num_waiting(self) -> int:
        """How many events are not written yet."""
        return self._waiting.count(b"\n")

    def sync(self) -> None:
        """Force the tape to the disk; called before a checkpoint is written, from any thread.

        Raises:
            OSError: the disk refuses, or events wait: a checkpoint must not be ahead of the tape.
        """
        if self.error is not None:
            raise OSError(self.error.errno, f"rows of the event log wait: {self.error.strerror}")
        with self._syncing:
            os.fsync(self._file.fileno())

    def compress(
        self,
        before: int,
        is_stopped: Callable[[], bool] = lambda: False,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        """Move old rows into compressed parts, while another thread may go on writing.

        A failure or a crash at any point leaves the tape whole.

        Args:
            before: an offset. Rows stay in `tape.jsonl` from `RECENT_BYTES` before it.
            is_stopped: asked before each part. If it is true, the tape stays as it was.
            check: raises if this process may no longer change the tape.

        Raises:
            OSError: the disk refuses.
        """
        with open(self.path, "rb") as old:
            first_line, header = old.readline(), tape_parts.read_header(old)
            offset, latest = header.offset, before - RECENT_BYTES - PART_BYTES
            if offset > latest:
                return
            check()
            tape_parts.remove_uncommitted(self.path)
            old.seek(header.length)
            try:
                while offset <= latest and not is_stopped():
                    lines = old.read(PART_BYTES) + old.readline()
                    tape_parts.write_part(self.path, offset, lines)
                    offset += len(lines)
                if not is_stopped():
                    self._replace_file(tape_parts.make_header(first_line, offset), old, check)
            finally:
                check()
                tape_parts.remove_uncommitted(self.path)

    def _replace_file(self, header: bytes, rest: IO[bytes], check: Callable[[], None]) -> None:
        """Go on in a new `tape.jsonl` that holds `header` and what is left to read of `rest`."""
        with self._syncing:
            with contextlib.ExitStack() as locked, contextlib.ExitStack() as on_failure:
                with replacing(self.path, fsync=False) as new:
                    shutil.copymode(self.path, new.name)
                    new.write(header)
                    shutil.copyfileobj(rest, new)
                    new.flush()
                    os.fsync(new.fileno())
                    check()
                    successor = on_failure.enter_context(open(new.name, "ab+", buffering=0))
                    locked.enter_context(self._writing)
                    if self._file.closed:
                        raise OSError(f"{self.path} was closed while it was being compressed")
                    shutil.copyfileobj(rest, new)  # rows that came during the fsync
                on_failure.pop_all()
                replaced, self._file = self._file, successor
            replaced.close()
            sync_folder(self.path.parent)

    def close(self) -> None:
        """Write what waits and close the file.

        Raises:
            TapeError: the disk is still full, and the events that waited are lost.
        """
        if self._file.closed:
            return
        is_written = self.flush()
        with self._writing:
            if is_written:
                os.fsync(self._file.fileno())
            self._file.close()
        if lost := self.num_waiting:
            raise TapeError(f"{self.path} lacks its last {lost} rows: {self.error}. Free space.")


def without_secrets(fields: Event) -> dict[str, Any]:
    """Return an event's fields with the secrets in its settings and its free text masked."""
    masked = dict(fields)
    if "config" in fields:
        masked["config"] = mask(fields["config"])
    for name in ("text", "reason"):
        if isinstance(fields.get(name), str):
            masked[name] = mask_text(fields[name])
    return masked


def clean(value: Any) -> Any:
    """`value` as JSON can carry it: NaN and infinity become null, sets and tuples lists."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {str(key): clean(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [clean(item) for item in value]
    return value


# --- Reading --------------------------------------------------------------------------------------


def runs_in(folder: str | os.PathLike[str]) -> list[Path]:
    """`[folder]` if it is the folder of a run, else the folders of all runs below it, by name.

    Raises:
        ValueError: there is no run.
    """
    folder = Path(folder)
    if (folder / TAPE).is_file():
        return [folder]
    tapes = folder.glob(f"**/{TAPE}")
    found = sorted(path.parent for path in tapes if not LATER_SYNCER.fullmatch(path.parent.name))
    if not found:
        raise SettingError(
            f"{folder} holds no {TAPE}; give the folder of a run (the one with {TAPE} in it), or "
            "of a multirun."
        )
    return found


def read_tape(path: str | os.PathLike[str], needs_all: bool = False) -> Iterator[dict[str, Any]]:
    """Yield the events of a `tape.jsonl` in order, with those of its compressed earlier parts.

    Half a line at the end, left by a crash, is ignored. A damaged row becomes a `warning` with
    the field `damaged`.

    Args:
        needs_all: refuse a damaged row instead.

    Raises:
        TapeError: a part is missing, or the tape's format is newer than this version.
    """
    for number, line in enumerate(tape_parts.read_lines(Path(path)), start=1):
        event = parse_event(line, path, number)
        if needs_all and DAMAGED in event:
            raise TapeError(f"{path}, line {number} is damaged. Put back a copy of the event log.")
        yield event


def read_recent(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the events in the tape's last `RECENT_BYTES`."""
    offsets = tape_parts.uncompressed(path)
    begin = max(offsets.start, offsets.stop - RECENT_BYTES)
    lines = tape_parts.read_lines(path, begin)
    if begin > offsets.start:
        next(lines)  # it lacks its beginning
    for row in filter(None, map(_sound_event, lines)):
        yield migrate_row(row, path, _stored_rows)


def parse_event(line: bytes, path: str | os.PathLike[str], number: int) -> dict[str, Any]:
    """Return the event in a tape's line of that number, as `read_tape` does. Raises TapeError."""
    if (record := _sound_event(line)) is None:
        text = f"line {number} of {Path(path).name} is damaged, so its event is left out"
        return {"event": "warning", "t_s": 0.0, "text": text, DAMAGED: True}
    if record["event"] == "run" and record.get("schema", 0) > SCHEMA:
        raise TapeError(
            f"{path} has event log schema {record['schema']}; this version reads up to {SCHEMA}. "
            "Read it with the dd_lightning that wrote it."
        )
    return migrate_row(record, Path(path), _stored_rows)


def _stored_rows(path: Path) -> Iterator[dict[str, Any]]:
    return filter(None, map(_sound_event, tape_parts.read_lines(path)))


def last_second(path: str | os.PathLike[str]) -> float:
    """The `t_s` of the last whole line, however long the tape is; 0.0 where there is none."""
    if not os.path.exists(path) or not os.path.getsize(path):
        return 0.0
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        end = content.rfind(b"\n")
        while end > 0:
            begin = content.rfind(b"\n", 0, end)
            if event := _sound_event(content[begin + 1 : end]):
                return float(event["t_s"])
            end = begin
    return 0.0


def recent_slots(path: Path) -> dict[str, int]:
    """The data slot of each learner's last join among the newest rows, which are not compressed."""
    if not path.is_file():
        return {}
    with open(path, "rb") as file:
        joins = (_sound_event(line) for line in file if line.startswith(b'{"event":"join"'))
        return {
            join["learner"]: join["data_slot"] for join in joins if join and "data_slot" in join
        }


def read_evaluations(folder: Path) -> list[Event]:
    """What the evaluator of the run in `folder` has written so far, as `evaluation` events."""
    path = folder / EVALUATIONS
    lines = tape_parts.read_lines(path) if path.is_file() else ()
    return [row for row in map(parse_evaluation, lines) if row]


def parse_evaluation(line: bytes) -> Event | None:
    """Return a line of `evaluations.jsonl` as an event, or None if it is damaged."""
    row = tape_parts.parse_row(line)
    if row is None or not {"file", "loss"} <= row.keys():
        return None
    return {"t_s": 0.0, "metrics": {}, **row, "event": "evaluation"}


def occasion_of(evaluation: Event) -> tuple[str, bool, bool]:
    """Return what tells an evaluation from all others of its run."""
    return evaluation["file"], bool(evaluation.get("initial")), bool(evaluation.get("final"))


def read_events(folder: Path) -> Iterator[Event]:
    """The tape of the run in `folder`, with its evaluations also where the run is not over yet."""
    if not (folder / TAPE).is_file():
        raise SettingError(f"{folder} holds no {TAPE}; give the folder of a run.")
    evaluated = False
    for event in read_tape(folder / TAPE):
        evaluated = evaluated or event["event"] == "evaluation"
        yield without_secrets(event)  # by today's rules, whichever have masked it before
    if not evaluated:
        yield from read_evaluations(folder)


def _sound_event(line: bytes) -> dict[str, Any] | None:
    """Return None for a row that fails its checksum or, having none, lacks one of its fields."""
    row = tape_parts.parse_row(line)
    if row is None or not isinstance(kind := row.get("event"), str):
        return None
    is_newer = kind == "run" and row.get("schema", 0) > SCHEMA  # so its fields are unknown
    return row if is_newer or _REQUIRED.get(kind, {"t_s"}) <= row.keys() else None


_REQUIRED = {event: {"t_s", *names} for event, names in FIELDS.items()}
_HANDLERS = {event: sys.intern(f"on_{event}") for event in FIELDS}  # faster to look up


class Observer:
    """Collects figures from a tape in one pass: event `x` is given to the method `on_x`, if any."""

    def feed(self, event: Event) -> None:
        """Take the next event."""
        kind = event["event"]
        handler = getattr(self, _HANDLERS.get(kind) or f"on_{kind}", None)
        if handler is not None:
            handler(event)


def finite(value: Any) -> float | None:
    """`value` as a float; None if it is null, NaN, infinite or no number."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return None
    return float(value) if math.isfinite(value) else None
