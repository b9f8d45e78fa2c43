"""Counts what one rank has read for training, and saves that `Account` across restarts."""

from __future__ import annotations

import logging
import time
from pathlib import Path

from dd_lightning.records.data_account import Account

log = logging.getLogger(__name__)
WRITE_EVERY_S = 10.0


class TrainingAccount:
    """What training has read. Without a Trainer there is no file, and `file` is None."""

    def __init__(self) -> None:
        self._read = Account()
        self._written_s: float | None = None

    @property
    def is_due(self) -> bool:
        """Whether it is time to write the file again."""
        return self._written_s is None or time.monotonic() - self._written_s > WRITE_EVERY_S

    def add(self, batch: Account) -> None:
        """Count what was read for one batch."""
        self._read.add(batch)

    def total(self, listed: Account) -> Account:
        """Return the sum of this account and that of listing the files."""
        total = Account()
        total.add(listed)
        total.add(self._read)
        return total

    def restore(self, file: Path | None) -> None:
        """Go on from the account of an earlier process, unless this one has read already."""
        if file is not None and not self._read.read and file.is_file():
            self._read = Account.load(file)

    def write(self, file: Path | None, listed: Account) -> None:
        """Write the `total`, if training has read anything."""
        if file is None or not self._read.read:
            return
        self._written_s = time.monotonic()
        try:
            self.total(listed).write(file)
        except OSError as error:  # A full disk is for checkpoints to complain about.
            log.warning("data: its account cannot be written: %s", error)
