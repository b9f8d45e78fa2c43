"""How many bytes a run's learners uploaded and downloaded over time."""

from __future__ import annotations

import copy
from collections import defaultdict
from typing import TYPE_CHECKING

from dd_lightning.records.bounded import (
    MOST_ROWS,
    Clock,
    Downsampled,
    drop_oldest,
    retimed,
)
from dd_lightning.records.follower import savable
from dd_lightning.records.lives import MOST_PROCESSES
from dd_lightning.records.tape import Event, Observer

if TYPE_CHECKING:
    from numpy import ndarray

MOST_BINS = 120  # of the figure of bytes per second
LEAST_BIN_S = 2.0


@savable
class Traffic(Observer):
    """Turns the byte counters of each connection into amounts for each interval."""

    def __init__(self) -> None:
        # Each row has an interval's start and end, and its bytes up and down.
        self.transfers: Downsampled[tuple[float, float, int, int]] = Downsampled(MOST_ROWS, "sum")
        # By learner and connection: the time of its last report, and its bytes up and down.
        self._counters = defaultdict[str, dict[tuple[int, int], tuple[float, int, int]]](dict)
        self._epoch = 0

    def sent(self, times_s: ndarray) -> tuple[ndarray, ndarray]:
        """Return the bytes that all learners had uploaded and downloaded at these times.

        Learners report about every two seconds. The bytes between two reports are spread evenly.
        """
        import numpy as np

        up = np.zeros(len(times_s))
        down = np.zeros(len(times_s))
        for from_s, to_s, more_up, more_down in self.transfers:
            share = np.interp(times_s, (from_s, to_s), (0.0, 1.0))
            up += share * more_up
            down += share * more_down
        return up, down

    def byte_rates(self) -> tuple[ndarray, ...]:
        """Return the edges of bins in seconds, and the bytes per second up and down in each."""
        import numpy as np

        last_s = max((to_s for _, to_s, *_ in self.transfers), default=0.0)
        width_s = max(LEAST_BIN_S, last_s / MOST_BINS)
        edges = np.arange(0.0, last_s + width_s, width_s)
        return edges, *(np.diff(count) / width_s for count in self.sent(edges))

    def with_clock(self, clock: Clock) -> Traffic:
        """Return a copy whose times follow another clock."""
        moved = copy.copy(self)
        moved.transfers = retimed(self.transfers, clock, columns=2)
        return moved

    def on_syncer_start(self, event: Event) -> None:
        self._epoch = event["epoch"]

    def on_join(self, event: Event) -> None:
        counters = self._counters[event["learner"]]
        counters[self._epoch, event["generation"]] = (event["t_s"], 0, 0)
        drop_oldest(counters, MOST_PROCESSES)

    def on_learner_stats(self, event: Event) -> None:
        counters = self._counters[event["learner"]]
        connection = (self._epoch, event["generation"])
        up = event.get("bytes_up") or 0
        down = event.get("bytes_down") or 0
        since_s, up_before, down_before = counters.get(connection, (event["t_s"], 0, 0))
        counters[connection] = (event["t_s"], up, down)
        if up > up_before or down > down_before:
            self.transfers.add((since_s, event["t_s"], up - up_before, down - down_before))

    def on_forgotten(self, event: Event) -> None:
        self._counters.pop(event["learner"], None)
