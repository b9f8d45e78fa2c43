"""The files by which launcher and learner carry out faults together.

They lie in the learner's folder, and have lines of JSON that are only appended.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

DONE = "faults.jsonl"  # what the learner has carried out, or asks the launcher to carry out
ORDERS = "orders.jsonl"  # what the launcher tells the learner to do at once


def append(path: Path, row: Mapping[str, Any]) -> None:
    """Add a line and force it to the disk: the fault that follows may kill this process."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab") as file:
        file.write(json.dumps(row).encode() + b"\n")
        file.flush()
        os.fsync(file.fileno())
