"""Keeps all that a summary, a report and a launch's end need of a tape, while the run lasts.

A thread of the syncer follows the tape, saves what it has collected in `syncer/summary_state.json`,
and compresses the rows that this file covers. Every other reader starts from that file, and so
reads only the tape's last rows.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.records.follower import Follower
from dd_lightning.records.record import RunRecord
from dd_lightning.records.tape import (
    TAPE,
    TapeWriter,
)
from dd_lightning.records.tape_parts import TapeError
from dd_lightning.stored.event_log import migrate_summary

log = logging.getLogger(__name__)
STATE = "syncer/summary_state.json"
EVERY_S = 30.0  # between two looks at the tape
BATCH_EVENTS = 200  # After so many events, the other threads get the interpreter.
PAUSE_S = 0.005
MOST_UNSAVED_EVENTS = 1_000_000  # while a long tape is read for the first time
STOP_S = 5.0  # for the thread to save its state; a disk that hangs must not hold up a stop


def saved_record(run_dir: Path) -> Follower[RunRecord]:
    """Return the run's record as it was last saved, or an empty one."""
    follower = Follower(run_dir / TAPE, run_dir / STATE, RunRecord())
    follower.load()
    return follower


def read_record(run_dir: Path) -> RunRecord:
    """Return the record of the whole tape, and save it for the next reader.

    Raises:
        SettingError, OSError: there is no tape, or it cannot be read.
    """
    if not (run_dir / TAPE).is_file():
        raise SettingError(f"{run_dir} holds no {TAPE}; give the folder of a run.")
    follower = saved_record(run_dir)
    for event in follower.events():
        follower.state.feed(event)
    follower.state.drop_old_checkpoints(run_dir)
    follower.save()
    return follower.state


def read_results(run_dir: Path) -> RunRecord:
    """Like `read_record`, with the evaluations of a run that has not ended yet."""
    record = read_record(run_dir)
    if not record.evaluated:
        for event in record.new_evaluations(run_dir):
            record.feed(event)
    return record


def summary_of(run_dir: Path, record: RunRecord) -> dict[str, Any]:
    """Return the summary of the run in a folder, given what `read_results` returns for it."""
    return migrate_summary(
        record.reader.summary(), run_dir, lambda other: read_results(other).reader.summary()
    )


class RunningSummary:
    """Follows the tape in `run_dir` from now on, in a thread.

    Args:
        tape: its writer, if old rows are to be compressed.
        check: raises if this process may no longer change the run's folder.
    """

    def __init__(
        self,
        run_dir: Path,
        tape: TapeWriter | None = None,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self._run_dir = run_dir
        self._tape = tape
        self._check = check
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="syncer-summary", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop following the tape, and save what was collected."""
        self._stopped.set()
        self._thread.join(STOP_S)

    def _follow(self) -> None:
        follower = saved_record(self._run_dir)
        has_warned = False
        while not self._stopped.is_set():
            try:
                self._catch_up(follower)
                has_warned = False
            except (OSError, TapeError) as error:  # a full disk, or a part is still being fetched
                if not has_warned:
                    log.warning("the event log is not summarized and compressed for now: %s", error)
                has_warned = True
            except Exception as error:  # the record may be half updated, and must not be saved
                log.warning("the event log is no longer summarized and compressed: %r", error)
                return
            self._stopped.wait(EVERY_S)

    def _catch_up(self, follower: Follower[RunRecord]) -> None:
        if not follower.position.offset:
            follower.load()  # the part that a saved record ends in may have been fetched meanwhile
        for count, event in enumerate(follower.events(), start=1):
            follower.state.feed(event)
            if count % BATCH_EVENTS == 0 and self._stopped.wait(PAUSE_S):
                break
            if count % MOST_UNSAVED_EVENTS == 0:
                follower.save()
        follower.state.drop_old_checkpoints(self._run_dir)
        follower.save()
        if self._tape is not None:
            self._tape.compress(follower.saved_offset, self._stopped.is_set, self._check)
