"""Warns when merges keep making the learners' loss worse.

An outer gradient is the way downhill that the learners have found. If the outer optimizer moves
further than they did, and their next outer gradient points against its momentum, then it has moved
them uphill, and they spend their steps on walking back. Either sign alone is harmless: long steps
pay off on a long slope, and learners that have converged reverse often.

The default outer step is not judged. It shows both signs in long runs at their best inner rate,
and a shorter step does not lower their loss.
"""

from __future__ import annotations

from collections import deque
from statistics import fmean

from dd_lightning.protocol.config import AUTO
from dd_lightning.protocol.defaults import automatic
from dd_lightning.protocol.run_state import RunState

KEY = "overshoot"
CYCLES = 8  # merges of each fragment that are judged together
LEAST_MERGES = 48
MOST_COSINE = -0.04
LEAST_LENGTH = 1.3


class Overshoot:
    """Judges the outer steps of the last merges."""

    def __init__(self, run: RunState) -> None:
        self.run = run
        self._recent: deque[tuple[float, float]] = deque()

    def merged(self, cosine: float, length: float) -> None:
        """Count one merge; the arguments are what `outer.measure_step` returns."""
        run = self.run
        recent = self._recent
        outer = run.config.algorithm.outer
        if outer.get("momentum") == AUTO and outer["lr"] <= 1:
            return
        window = max(LEAST_MERGES, CYCLES * len(run.versions))
        recent.append((cosine, length))
        if len(recent) < window:
            return
        cosine, length = map(fmean, zip(*recent, strict=True))
        recent.clear()
        if cosine < MOST_COSINE and length > LEAST_LENGTH:
            run.warn_once(KEY, self._warning(cosine, length))

    def _warning(self, cosine: float, length: float) -> str:
        config = self.run.config
        outer = config.algorithm.outer
        momentum = outer["momentum"]
        lr = outer["lr"] / length
        if momentum != AUTO:
            learners = config.learners or automatic.ASSUMED_LEARNERS
            lr = min(lr, automatic.gain_for(momentum, learners) * (1 - momentum))
        return (
            f"merges keep making the learners' loss worse: the outer step is {length:.1f} times as "
            f"long as their own, and they then walk back (cosine {cosine:.2f}). Lower "
            f"algorithm.outer.lr from {outer['lr']:g} to {lr:.2g}, or lower the inner learning "
            "rate"
        )
