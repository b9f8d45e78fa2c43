"""Migrates a learner's state in its checkpoint, and the marks in folders that learners share.

The versions of the state: 1 has a fixed `start_step` and no `first_step`, 2 no kept work in a
distributed checkpoint, 3 no `peak_rate`, 4 no `continued_at`, 5 no place in a pass, and 6 no
hands of dealt data, and no steps that a restart may repeat.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dd_lightning.stored.several_syncers import interleaved

STATE_VERSION = 7
LACKS_PLACE = "lacks_place"  # in a state whose position names no batch of a pass
OF_LOADER = ("length", "batch_size", "batches_per_step", "was_moved")
BY_FRAGMENT = ("versions", "pending", "contents")


def migrate_learner_state(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state that is not of a later version in today's form."""
    state = dict(stored)
    if state.get("version", STATE_VERSION) == STATE_VERSION:
        return state
    state.setdefault("first_step", state.get("start_step", 0))
    notes = json.loads(state.get("schedules") or "{}")
    if "loader" in notes:
        notes["loader"] = {key: value for key, value in notes["loader"].items() if key in OF_LOADER}
        length, size = (notes["loader"].get(key) for key in ("length", "batches_per_step"))
        if length and size and (batches := state.get("data_position", 0) % length):
            saved_at = state.get("step", 0) + state.get("start_step", 0)
            notes["overtime"] = [[saved_at, -(-batches // size)]]
        state["schedules"] = json.dumps(notes)
    if state["version"] == 6:
        return state
    state[LACKS_PLACE] = True  # its position counts the loop's calls
    if "weights" in state:  # it had a record for each of several syncers
        first, *_ = records = json.loads(state["weights"])
        tables = {name: [record.get(name, ()) for record in records] for name in BY_FRAGMENT}
        whole = first | {name: interleaved(table) for name, table in tables.items()}
        state["weights"] = json.dumps([whole])
    if "ledger" in state.get("cut", ()):
        state["cut"] = {**state["cut"], "ledger": migrate_ledger(state["cut"]["ledger"])}
    return state


def migrate_ledger(ledger: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record of a learner's core, of a distributed checkpoint or of saved work."""
    rows = [
        {"owed": None, "has_kept": False, "contents": None, **row} for row in ledger["fragments"]
    ]
    for row in rows:
        row["snapshot"] = row["snapshot"] and {"bits": 0, **row["snapshot"]}
    return {**ledger, "fragments": rows}


def migrate_mark(text: str, folder: Path, name: str, folder_name: Callable[[str], str]) -> str:
    """Return the lines of the mark of a file, or for the name "" of its folder.

    Up to 0.5.0 a mark held only the id of the owner, and that of a folder was `learner.txt`.

    Args:
        text: of the mark, without its header; "" if there is none.
        folder_name: returns a learner's id as it stands in the name of its folder.
    """
    if not text and not name:
        with contextlib.suppress(OSError, UnicodeError):
            text = (folder / "learner.txt").read_text()
    if "\n" in text or not text:
        return text
    others = [other.name for other in folder.glob("learner-*") if (other / name).exists()]
    return "\t".join(["", *dict.fromkeys([f"learner-{folder_name(text)}", *others])]) + "\n"
