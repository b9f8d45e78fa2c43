"""How long a round stays open once its quorum is there, and the moving averages behind it.

Times are seconds. The rule is the paper's eq. 3; `dd_lightning/README.md` has it in words.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

ALPHA = 0.125
KEPT_STEPS = 2048  # whose durations the quantiles are of
OUTLIER = 5.0  # step durations above so many running medians are left out
PROBE_AFTER = (4, 8, 16, 32, 64)  # missed rounds in a row; then after each multiple of the last
PROBE_SAMPLES = 8  # which move a lateness far enough to cover them


@dataclass(slots=True)
class MovingAverage:
    """Exponential moving average; the first sample seeds it."""

    value: float | None = None

    def add(self, sample: float) -> None:
        """Take one sample in."""
        self.value = sample if self.value is None else self.value + ALPHA * (sample - self.value)


@dataclass(slots=True)
class StepTime:
    """A learner's step duration: moving average without outliers, and its quantiles."""

    average: MovingAverage = field(default_factory=MovingAverage)
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=31))
    kept: deque[float] = field(default_factory=lambda: deque(maxlen=KEPT_STEPS))

    def add(self, seconds: float) -> None:
        """One finished step."""
        self.kept.append(seconds)
        if self.recent and seconds > OUTLIER * statistics.median(self.recent):
            # a pause must not become a step time, but a learner that stays slow must: the
            # running median follows it after half a window
            self.recent.append(seconds)
            return
        self.recent.append(seconds)
        self.average.add(seconds)

    @property
    def value(self) -> float | None:
        """ξ_step of this learner."""
        return self.average.value

    def quantile(self, q: float) -> float | None:
        """Of the last 2048 steps, outliers included."""
        return quantile(self.kept, q)


def quantile(values: Iterable[float], q: float) -> float | None:
    """The value that a share `q` of them does not exceed; None of none."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(q * len(ordered)))] if ordered else None


@dataclass(slots=True)
class Lateness:
    """How late after the quorum a member contributes: mean and mean absolute deviation.

    A member that hears of a round's end during its step sends nothing, so a bound that is too low
    gets no sample to correct it. After several such rounds the member is therefore probed, with
    exponential backoff: its bound counts as unknown, and rounds wait for it up to the cap.
    """

    mean: MovingAverage = field(default_factory=MovingAverage)
    deviation: MovingAverage = field(default_factory=MovingAverage)
    missed: int = 0  # rounds since the last sample
    probes_left: int = 0
    probed_after: int = 0  # so many missed rounds; only a contribution in time ends the backoff

    def add(self, seconds: float, is_late: bool = False) -> None:
        """One contribution, in time or late; 0 at or before the quorum."""
        if self.mean.value is not None:
            self.deviation.add(abs(seconds - self.mean.value))
        self.mean.add(seconds)
        self.missed, self.probes_left = 0, max(0, self.probes_left - 1)
        self.probed_after = self.probed_after if is_late else 0

    def miss(self) -> None:
        """A round that asked the member has closed without it."""
        self.missed += 1
        is_due = self.missed in PROBE_AFTER or self.missed % PROBE_AFTER[-1] == 0
        self.probes_left = 0
        if is_due and self.missed > self.probed_after:
            self.probes_left, self.probed_after = PROBE_SAMPLES, self.missed

    @property
    def bound(self) -> float | None:
        """Mean + 3 mean absolute deviations; None without a sample, and while it is probed."""
        if self.mean.value is None or self.probes_left:
            return None
        return self.mean.value + 3.0 * (self.deviation.value or 0.0)

    def bound_within(self, cap: float) -> float | None:
        """Return `bound`, but at most `cap` for a member that is on average no later than that."""
        bound = self.bound
        return bound if bound is None or (self.mean.value or 0.0) > cap else min(bound, cap)


def lateness_window(bounds: Iterable[float | None], cap: float) -> float:
    """ℓ: the largest bound that does not exceed `cap`; a member without a sample counts as cap."""
    return max((cap if b is None else b for b in bounds if b is None or b <= cap), default=0.0)


@dataclass(slots=True)
class GraceEstimator:
    """ξ_quorum and ξ_sync of the run, and the window they give.

    Args:
        rule: "paper", "lateness" (the paper's, or longer for members that usually come later) or
            "none".
        safety: share of the slack that is used, 0 to 1 (γ).
        overlap: the budget between snapshot and apply, in inner steps (τ).
        cap_steps: most steps to wait.
        least_cap_s: the cap, where those steps take less. So short a lateness varies too much to
            be predicted, so a member gets all of that time until it has missed several rounds.
    """

    rule: str
    safety: float
    overlap: int
    cap_steps: float
    least_cap_s: float = 0.0
    quorum: MovingAverage = field(default_factory=MovingAverage)
    sync: MovingAverage = field(default_factory=MovingAverage)
    spent: MovingAverage = field(default_factory=MovingAverage)

    def cap_s(self, median_step: float) -> float:
        """Return the longest grace window, in seconds."""
        return max(self.least_cap_s, self.cap_steps * median_step)

    def bound_of(self, lateness: Lateness, median_step: float) -> float | None:
        """Return for how long a round should wait for a member; None if that is unknown."""
        cap = self.cap_s(median_step)
        bound = lateness.bound_within(cap)
        is_noise = cap == self.least_cap_s and lateness.missed < PROBE_AFTER[0]
        return max(bound, cap) if is_noise and bound is not None else bound

    def window(
        self, fastest_step: float | None, median_step: float | None, bounds: list[float | None]
    ) -> float:
        """The grace window of a round whose quorum stands, in seconds.

        Args:
            fastest_step: ξ_step of the fastest contributor at the quorum.
            median_step: median over training learners of ξ_step.
            bounds: `bound_of` every member of the roster still to contribute.
        """
        if self.rule == "none" or median_step is None:
            return 0.0
        cap = self.cap_s(median_step)
        step = median_step if fastest_step is None else fastest_step
        slack = self.overlap * step - (self.quorum.value or 0.0) - (self.sync.value or 0.0)
        paper = min(max(self.safety * slack, 0.0), cap)
        if self.rule == "paper":
            return paper
        return min(max(paper, lateness_window(bounds, cap)), cap)


def in_flight_bound(
    rho: float | None,
    step: float | None,
    grace: float,
    transfer: float,
    sync_every: float,
    fragments: int,
) -> int:
    """`max_in_flight: auto`: clamp(⌈(ρ + ξ_step + grace)/max(ξ_step·H/P, ξ_x)⌉, 1, P).

    Before the first samples of ρ or ξ_step it is 1.
    """
    if rho is None or step is None:
        return 1
    interval = max(step * sync_every / fragments, transfer)
    if interval <= 0:
        return fragments
    return max(1, min(fragments, math.ceil((rho + step + grace) / interval)))
