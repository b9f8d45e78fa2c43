"""Reads a list of faults from a CSV file, such as a log of spot preemptions.

Its columns are the keys of a fault. A row without a `kind` is a `leave`.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.faults import LEAVE, SYNCER
from dd_lightning.settings.yaml_files import parse_yaml, read_text

MAX_BYTES = 2**22
OF_GOODPUT = {"time": "at_s", "component": "target", "seconds_down": "seconds"}  # its --trace


def with_logged_faults(chaos: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings `chaos` with the rows of the file that `faults` names, if it names one.

    So `config.yaml` repeats the run without the file. A log goes by its own clock: its faults wait
    for no checkpoint, and it may be longer than the run.
    """
    if not isinstance(chaos.get("faults"), str):
        return dict(chaos)
    file = Path(chaos["faults"]).expanduser()
    own = {"faults": _read(file), "not_before": "start", "min_left_s": 0, "must_fire": False}
    return {**chaos, **own, "name": file.stem if chaos["name"] == "none" else chaos["name"]}


def _read(file: Path) -> list[dict[str, Any]]:
    text = read_text(file, MAX_BYTES, "CSV")
    reader = csv.DictReader(io.StringIO(text, newline=""), skipinitialspace=True)
    names = (name.strip().lower() for name in reader.fieldnames or ())
    reader.fieldnames = [OF_GOODPUT.get(name, name) for name in names]
    faults = []
    for row in reader:
        where = f"{file}, line {reader.line_num}"
        if None in row:  # A decimal comma would shift the cells.
            raise SettingError(f"{where} has more cells than the header; write numbers as 1234.5.")
        cells = {
            name: parse_yaml(cell, where) for name, cell in row.items() if (cell or "").strip()
        }
        if cells:
            faults.append({"kind": LEAVE} | cells)
    _number_machines(faults)
    return faults


def _number_machines(faults: list[dict[str, Any]]) -> None:
    """If the log has names for its machines, number them in the order of their first rows."""
    of_learners = [row for row in faults if not str(row.get("target", SYNCER)).startswith(SYNCER)]
    if all(isinstance(row["target"], int) for row in of_learners):
        return
    numbers: dict[str, int] = {}
    for row in of_learners:
        row["target"] = numbers.setdefault(str(row["target"]), len(numbers))
