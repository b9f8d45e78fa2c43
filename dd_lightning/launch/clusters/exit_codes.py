"""The files in which a cluster's jobs leave their last exit codes for the head and the launcher.

Every job but the head's has one. It is empty from the job's start until it has ended for good.
"""

from __future__ import annotations

import re
from pathlib import Path

from dd_lightning.supervision.restarts import IN_ORDER

JOBS = "jobs"  # their folder, which may have the user's files too
CONTENTS = re.compile(rb"(-?\d{1,3})?\s*")


def code_file(folder: Path, role: str) -> Path:
    return folder / JOBS / role.replace(" ", "-")


def exit_codes(folder: Path, kind: str) -> dict[str, int | None]:
    """Return the code of each job that has begun, by its role, or None if it may still go on.

    Args:
        kind: "learner" or "syncer".
    """
    codes = {}
    for file in (folder / JOBS).glob(f"{kind}-*"):
        if file.is_file() and (match := CONTENTS.fullmatch(file.read_bytes())):
            codes[file.name.replace("-", " ", 1)] = int(match[1]) if match[1] else None
    return codes


def failed_jobs(folder: Path, kind: str) -> dict[str, int]:
    """Return the codes of the jobs that have failed for good."""
    codes = exit_codes(folder, kind).items()
    return {role: code for role, code in codes if code is not None and code not in IN_ORDER}


def forget_jobs(folder: Path) -> None:
    """Remove the exit codes of an earlier start."""
    for role in (*exit_codes(folder, "learner"), *exit_codes(folder, "syncer")):
        code_file(folder, role).unlink(missing_ok=True)
