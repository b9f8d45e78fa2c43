"""Keeps a schedule at its end while a restarted loop makes more steps than it has planned.

A loop that ends by epochs, and resumes from the middle of one, may begin that epoch again. Beyond
its end, a cosine would rise again, and a linear decay would give negative rates. Whether the loop
does so shows only there, since it may as well skip batches or count its steps.
"""

from __future__ import annotations

from collections.abc import Sequence

from dd_lightning.learner.clock.schedulers import WatchedSchedule
from dd_lightning.learner.data.horizons import horizon_of

OVERTIME = "overtime"  # in a checkpoint's notes


class Overtime:
    """Relates the position of a loop without `max_steps` to that of its schedulers.

    Args:
        restarts: for each, the position of its checkpoint and the steps that it may repeat.
    """

    def __init__(self, restarts: Sequence[Sequence[int]] = ()) -> None:
        self.restarts = list(restarts)
        self._horizons: dict[WatchedSchedule, int] = {}

    def position(self, position: int, schedules: Sequence[WatchedSchedule]) -> int:
        """Return the schedulers' position. One that is meant to go on does so after a while."""
        end = self._end(schedules) if self.restarts else 0
        if not end or position < end:
            return position
        held = 0
        for saved_at, steps in self.restarts:
            held += steps if saved_at <= end + held else 0
        return max(end - 1, position - held) if held else position

    def _end(self, schedules: Sequence[WatchedSchedule]) -> int:
        """Return the position at which the last scheduler ends, or 0 if one has no known end."""
        self._horizons = {
            own: self._horizons[own] if own in self._horizons else horizon_of(own.given)
            for own in schedules
        }
        ends = [horizon and own.position_of(horizon) for own, horizon in self._horizons.items()]
        return max(ends, default=0) if all(ends) else 0
