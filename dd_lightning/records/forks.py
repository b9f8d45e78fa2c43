"""Begins a branch's event log with what its parent had recorded up to a checkpoint.

Faults and evaluations reach a log only when its run ends, so those of that time are looked up.
"""

from __future__ import annotations

import contextlib
import math
from itertools import chain, islice
from pathlib import Path

from dd_lightning.files import replacing
from dd_lightning.records.record import RunRecord
from dd_lightning.records.tape import TAPE, Event, TapeWriter, last_second, read_tape
from dd_lightning.records.tape_parts import read_lines


def fork_tape(parent: Path, branch: Path, checkpoint: str) -> None:
    """Write the event log of the run in `branch`, which begins at a checkpoint of `parent`."""
    length, own_row = _length_until(parent / TAPE, checkpoint)
    with replacing(branch / TAPE) as file:
        file.writelines(islice(read_lines(parent / TAPE), length))
    record = RunRecord()
    for event in chain(read_tape(branch / TAPE), own_row):
        record.feed(event)
    end_s = max([last_second(branch / TAPE), *(row["t_s"] for row in own_row)])
    tokens = own_row[0]["tokens_merged"] if own_row else math.inf
    with contextlib.closing(TapeWriter(branch / TAPE)) as tape:
        for row in (*own_row, *_written_later(parent, length, record, end_s)):
            if (row.get("tokens_merged") or 0) <= tokens:  # It may be of the same instant.
                tape.write(**row)
        # The time until the branch is launched is then a pause, and no outage.
        tape.write("run_end", end_s, status="interrupted", parameters_sha256=None, seconds=end_s)


def _length_until(tape: Path, checkpoint: str) -> tuple[int, list[Event]]:
    """Return the number of rows before the checkpoint's state, and its own row if it has one.

    That row comes once the file is written, and the run may have merged more meanwhile.
    """
    found: tuple[int, list[Event]] | None = None
    merges: list[tuple[int, float]] = []  # since the last checkpoint: the row, and the tokens
    length = 0
    for length, row in enumerate(read_tape(tape), start=1):
        if row["event"] == "merge":
            merges.append((length - 1, row.get("tokens_merged", 0)))
        elif row["event"] in ("checkpoint", "rollback"):
            if row.get("file") == checkpoint:
                later = (at for at, tokens in merges if tokens > row["tokens_merged"] + 1)
                found = next(later, length - 1), [row]
            merges.clear()
    return found or (length, [])  # A crash has cost the row, so the log ends about there.


def _written_later(parent: Path, length: int, record: RunRecord, end_s: float) -> list[Event]:
    """Return the parent's faults and evaluations up to `end_s` that its first rows lack."""
    later = islice(read_tape(parent / TAPE), length, None)
    rows = [row for row in later if row["event"] in ("fault", "evaluation")]
    found = {}
    for row in (*rows, *record.new_evaluations(parent)):
        if row["event"] == "fault":
            if row["fired"] is not None and row["fired"] <= end_s:
                found["fault", row["t_s"], row["target"]] = dict(row)
        elif row.get("checkpoint_t_s") is not None and row["checkpoint_t_s"] <= end_s:
            kept = {**row, "t_s": end_s, "final": False, "examples": []}
            found.setdefault(("evaluation", row["checkpoint_t_s"], row["file"]), kept)
    return list(found.values())
