"""Logs the progress of slow work on data, such as listing or hashing files, every few seconds."""

from __future__ import annotations

import logging
import time

log = logging.getLogger(__name__)
EVERY_S = 5.0


class ProgressLog:
    """Logs `data: DOING: 1,200 of 5,000 UNIT, 35 s`.

    Args:
        unit: the name of what `advance` counts. Without a unit only the time is logged.
    """

    def __init__(self, doing: str, unit: str = "", total: int | None = None) -> None:
        self._doing = doing
        self._unit = unit
        self._total = total
        self._done = 0
        self._began = self._logged = time.monotonic()

    def advance(self, count: int = 1) -> None:
        """Count more units as done."""
        self._done += count
        now = time.monotonic()
        if now - self._logged >= EVERY_S:
            self._logged = now
            of = "" if self._total is None else f" of {self._total:,}"
            amount = f"{self._done:,}{of} {self._unit}, " if self._unit else ""
            log.info("data: %s: %s%.0f s", self._doing, amount, now - self._began)
