"""The lines in which a learner says what it does with its script, and which option changes that."""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from dd_lightning.protocol.messages import Remark

log = logging.getLogger(__name__)


def tell(text: str) -> None:
    """Log a routine event as info, or print it if the script's logging shows no info.

    A higher level on the logger "dd_lightning" silences it.
    """
    if log.hasHandlers() and log.isEnabledFor(logging.INFO):
        log.info("%s", text)
    elif logging.getLogger("dd_lightning").level <= logging.INFO:
        print(text, file=sys.stderr, flush=True)


def log_remark(remark: Remark) -> None:
    """Write to this learner's log what it tells the run."""
    log.log(logging.INFO if remark.is_note else logging.WARNING, "%s", remark.text)


@dataclass
class Announcement:
    """Collects how a learner begins, until its first step."""

    step: int = 0
    epoch: int | None = None  # only Lightning's Trainer tells it
    weights: str = ""
    is_made: bool = False

    def lines(self, learner: str, data: str, files: Sequence[str]) -> list[str]:
        """Return a line each for the data, the files, the counters and the weights."""
        places = ", ".join(files) or "the paths that the script names"
        counters = f"step {self.step} (algorithm.clock)"
        if self.epoch is not None:
            counters += f", epoch {self.epoch}"
        return [
            f"learner {learner} data: {data} (data=)",
            f"learner {learner} files: {places}; a subfolder with its id wherever another learner "
            "writes first (learner=, own_path)",
            f"learner {learner} begins at: {counters}",
            f"learner {learner} weights: {self.weights}",
        ]
