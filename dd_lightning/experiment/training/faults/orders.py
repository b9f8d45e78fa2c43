"""How launcher and learner carry out faults together: they can stop a process for a while, and tell
each other by files."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# --- Stopping a process for a while ---------------------------------------------------------------


def pause(pid: int, seconds: float) -> subprocess.Popen[bytes]:
    """Send SIGSTOP to `pid`, and SIGCONT after `seconds`, by a small process that is returned.

    That process is started first and has a session of its own, because `pid` may be this process,
    and must go on even if the launcher is killed meanwhile.
    """
    command = ["/bin/sh", "-c", f"sleep {seconds:.3f}; kill -CONT {pid}"]
    waker = subprocess.Popen(
        command, start_new_session=True, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    os.kill(pid, signal.SIGSTOP)
    return waker


def resume(pid: int) -> None:
    """SIGCONT, without effect where the process has gone."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)


# --- Files by which they talk: lines of JSON that are only appended, in the learner's folder ------


DONE = "faults.jsonl"  # what the learner has carried out, or asks the launcher to carry out
ORDERS = "orders.jsonl"  # what the launcher tells the learner to do at once


def append(path: Path, row: Mapping[str, Any]) -> None:
    """Add a line and force it to the disk: the fault that follows may kill this process."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab") as file:
        file.write(json.dumps(row).encode() + b"\n")
        file.flush()
        os.fsync(file.fileno())
