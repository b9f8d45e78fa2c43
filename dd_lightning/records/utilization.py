"""A learner's newest MFU, as a file in its folder: the loggers are written by another process."""

from __future__ import annotations

import logging
from pathlib import Path

from dd_lightning.files import write_atomically

log = logging.getLogger(__name__)
MFU = "mfu.txt"


def write_mfu(folder: Path, mfu: float) -> None:
    """Store the newest MFU. A failed write is only logged, so that it cannot end the run."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        write_atomically(folder / MFU, f"{mfu}\n", fsync=False)
    except OSError as error:
        log.warning("the MFU does not reach the run's loggers: %s", error)


def read_mfu(folder: Path) -> float | None:
    """Return the learner's newest MFU, or None if it has written none."""
    try:
        return float((folder / MFU).read_text())
    except (OSError, ValueError):
        return None
