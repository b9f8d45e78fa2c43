"""How much of a fleet's time is training when chips fail: simulated without training anything.

A fleet of M learners is simulated as M learners that fail on their own, each with its share of the
chips (`simulate_fleet`). Where learners wait for each other, rounds are played on the times at
which each was dead (`simulate_rounds`). A failure costs its learner a dead time and the step in
progress, and the failed slice of chips until it is back.
"""

from __future__ import annotations

import csv
import heapq
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.settings.yaml_files import read_text

YEAR_S = 365.25 * 86400
DAY_S = 86400.0
INFINITY = float("inf")
QUANTILES = 100_000  # of a numerical mean
DRAWN = 4096  # random numbers drawn at once
MOST_EVENTS = 1e8  # failures, or rounds of all learners: hours of simulation
MAX_TRACE_BYTES = 2**28
COLUMNS = ("time", "component", "seconds_down")  # of a failure log
WAITS = ("never", "overlap")
LEAST_SHARE = 0.01  # of its mean: no round's work is shorter

# (when, seconds until the slice is back, where: a place in the learner from 0 to 1). A failure at a
# place among the slices that are away already changes nothing; 1 is never among them.
Failure = tuple[float, float, float]
NEVER: Failure = (INFINITY, 0.0, 1.0)
Dead = Sequence[tuple[float, float]]  # times (from, to) at which a learner stands still


# -------------------------------------------------------------------------------------------------
# The fleet.


@dataclass(frozen=True, slots=True)
class ExponentiatedWeibull:
    """F(x) = (1 − exp(−(x/scale)^c))^a, given by its mean: how long a failed slice stays away.

    The paper uses this distribution and does not publish its parameters; these are ours.

    Args:
        mean_s: seconds; the scale follows from it.
        a: exponent of the distribution function; 1 is the Weibull distribution.
        c: shape; below 1 the tail is longer than an exponential's.
    """

    mean_s: float
    a: float = 2.0
    c: float = 0.8

    def __post_init__(self) -> None:
        for name in ("mean_s", "a", "c"):
            value = getattr(self, name)
            if not 0 < value < INFINITY:
                raise SettingError(f"recovery {name} is {value!r}; allowed: a number above 0.")

    @property
    def scale_s(self) -> float:
        """From the mean of the distribution of scale 1, taken at many quantiles."""
        quantiles = (np.arange(QUANTILES) + 0.5) / QUANTILES
        return self.mean_s / float(self._unit(quantiles).mean())

    def _unit(self, probability: np.ndarray) -> np.ndarray:
        return (-np.log1p(-(probability ** (1 / self.a)))) ** (1 / self.c)

    def draws(self, rng: np.random.Generator) -> Iterator[float]:
        """Endless independent draws, seconds."""
        scale = self.scale_s
        return _endless(lambda: scale * self._unit(rng.random(DRAWN)))


def _endless(draw: Callable[[], np.ndarray]) -> Iterator[float]:
    while True:
        yield from draw().tolist()


@dataclass(frozen=True, slots=True)
class FleetParameters:
    """What the chips are like. The defaults are fitted to the two one-learner rows of the paper's
    table; rows of several learners are predictions.

    Args:
        mtbi_years: mean time between interruptions of one chip.
        slice_chips: chips that fail and return together.
        downscale_s: dead time until a learner goes on without a failed slice; further failures in
            it cost no dead time of their own.
        upscale_s: dead time in which returned slices join again.
        upscale_batch_s: a returned slice waits so long for others to join together with it.
        step_s: of a learner. A failure loses the step in progress: that lowers goodput but not
            uptime, since the chips computed.
        recovery: of a failed slice. A learner without elasticity waits for it.
        speed_jitter: standard deviation of a learner's speed from round to round, as a share.
        days: simulated.
    """

    mtbi_years: float = 1.0
    slice_chips: int = 64
    downscale_s: float = 10.0
    upscale_s: float = 24.0
    upscale_batch_s: float = 150.0
    step_s: float = 5.0
    recovery: ExponentiatedWeibull = field(default_factory=lambda: ExponentiatedWeibull(33.0))
    speed_jitter: float = 0.1
    days: float = 10.0

    def __post_init__(self) -> None:
        for name in ("mtbi_years", "days", "slice_chips"):
            if not 0 < getattr(self, name) < INFINITY:
                raise SettingError(f"{name} is {getattr(self, name)!r}; allowed: above 0.")
        for name in ("downscale_s", "upscale_s", "upscale_batch_s", "step_s", "speed_jitter"):
            if not 0 <= getattr(self, name) < INFINITY:
                raise SettingError(f"{name} is {getattr(self, name)!r}; allowed: 0 or more.")

    @property
    def failures_per_chip_s(self) -> float:
        """Interruptions of one chip per second."""
        return 1 / (self.mtbi_years * YEAR_S)

    @property
    def seconds(self) -> float:
        """Length of the simulation."""
        return self.days * DAY_S

    def in_progress_s(self, computed_s: float) -> float:
        """What of `computed_s` since the last dead time belongs to an unfinished step."""
        return computed_s % self.step_s if self.step_s else 0.0


# -------------------------------------------------------------------------------------------------
# Failures: drawn, or from the log of a cluster.


def draw_failures(
    chips: float, parameters: FleetParameters, rng: np.random.Generator
) -> Iterator[Failure]:
    """Failures of `chips` chips as a Poisson process, without end."""
    rate = chips * parameters.failures_per_chip_s
    gaps = _endless(lambda: rng.exponential(1 / rate, DRAWN))
    recoveries = parameters.recovery.draws(rng)
    of_places = np.random.default_rng(rng.integers(2**63))
    places = _endless(lambda: of_places.random(DRAWN))
    now = 0.0
    for gap, recovery, place in zip(gaps, recoveries, places, strict=False):
        now += gap
        yield now, recovery, place


@dataclass(frozen=True, slots=True)
class FailureTrace:
    """A log of failures: when (seconds from its start), which component, seconds down.

    Args:
        rows: in order of time.
        seconds: until the last component is back.
    """

    rows: tuple[tuple[float, str, float], ...]
    seconds: float

    @classmethod
    def read(cls, path: str | Path) -> FailureTrace:
        """From a CSV file with the columns time, component, seconds_down.

        Raises:
            ValueError: the file is missing, lacks a column, or a row makes no sense.
        """
        path = Path(path)
        if not path.is_file():
            raise SettingError(f"--trace is {str(path)!r}; allowed: an existing CSV file.")
        text = read_text(path, MAX_TRACE_BYTES, "CSV")
        reader = csv.DictReader(io.StringIO(text, newline=""), skipinitialspace=True)
        reader.fieldnames = [name.strip().lower() for name in reader.fieldnames or ()]
        missing = [name for name in COLUMNS if name not in reader.fieldnames]
        if missing:
            raise SettingError(
                f"--trace {path.name} lacks the columns {', '.join(missing)}; its first line "
                f"must be {','.join(COLUMNS)} (seconds, a name, seconds), with commas."
            )
        rows = []
        for row in reader:
            if not any(row.values()):
                continue
            try:
                time, down = float(row["time"]), float(row["seconds_down"])
            except (TypeError, ValueError):
                time = down = INFINITY
            if None in row:  # a decimal comma would shift the cells
                raise SettingError(
                    f"--trace {path.name}, line {reader.line_num} has more cells than the header; "
                    "write numbers as 1234.5."
                )
            if not (0 <= time < INFINITY and 0 <= down < INFINITY):
                raise SettingError(
                    f"--trace {path.name}, line {reader.line_num}: time {row['time']!r}, "
                    f"seconds_down {row['seconds_down']!r}; allowed: finite seconds, 0 or more."
                )
            rows.append((time, str(row["component"]).strip(), down))
        if not rows:
            raise SettingError(f"--trace {path.name} has no rows; give at least one failure.")
        rows.sort(key=lambda row: row[0])
        seconds = max(time + down for time, _, down in rows)
        if not seconds:
            raise SettingError(
                f"--trace {path.name} ends at 0 s; allowed: a log that takes time, since it is "
                "repeated until --days are over."
            )
        return cls(tuple(rows), seconds)

    def of_learner(self, learner: int, learners: int) -> Iterator[Failure]:
        """The failures of one learner; the log repeats itself when it is over.

        Components are dealt out in order of their names, each to one learner.
        """
        names = sorted({component for _, component, _ in self.rows})
        own = set(names[learner::learners])
        mine = [(time, down) for time, component, down in self.rows if component in own]
        start = 0.0
        while mine:
            for time, down in mine:
                yield start + time, down, 1.0
            start += self.seconds


# -------------------------------------------------------------------------------------------------
# One learner under failures.


@dataclass(slots=True)
class LearnerTime:
    """One learner's simulated time: `good_s` counts each chip's share."""

    seconds: float
    good_s: float = 0.0
    failures: int = 0
    dead: list[tuple[float, float]] = field(default_factory=list)

    @property
    def goodput(self) -> float:
        """Share of chip time in which chips computed."""
        return self.good_s / self.seconds

    @property
    def alive(self) -> float:
        """Share of the time in which it was not dead."""
        dead_s = sum(min(end, self.seconds) - start for start, end in self.dead)
        return 1 - dead_s / self.seconds


def simulate_rigid(failures: Iterator[Failure], parameters: FleetParameters) -> LearnerTime:
    """A learner without elasticity: it stands still until the failed slice is back, and restarts.
    Chips that stand still do not fail."""
    result = LearnerTime(parameters.seconds)
    now, shift = 0.0, 0.0  # what stood still moves later failures back
    for when, recovery, _ in failures:
        at = when + shift
        if at >= parameters.seconds:
            break
        result.good_s += at - now - parameters.in_progress_s(at - now)
        result.failures += 1
        back = at + parameters.downscale_s + recovery + parameters.upscale_s
        result.dead.append((at, back))
        shift += back - at
        now = back
        if now >= parameters.seconds:
            break
    result.good_s += max(0.0, parameters.seconds - now)
    return result


def simulate_elastic(
    failures: Iterator[Failure], slices: float, parameters: FleetParameters
) -> LearnerTime:
    """A learner that goes on without failed slices, and takes them back in batches."""
    slices, end = max(1.0, slices), parameters.seconds
    result = LearnerTime(end)
    away = 0  # failed slices that have not joined again
    returns: list[float] = []  # when they are back
    waiting, upscale_at = 0, INFINITY  # those that are back, and when they join
    now = since = 0.0  # since then it has been computing, step after step
    fails_at, recovery, where = next(failures, NEVER)
    while now < end:
        while returns and returns[0] <= now:
            heapq.heappop(returns)
            waiting += 1
            upscale_at = min(upscale_at, now + parameters.upscale_batch_s)
        share = max(0.0, 1 - away / slices)  # of its chips that compute
        returned = returns[0] if returns else INFINITY
        # slices that were to join during a dead time join right after it
        at = max(now, min(fails_at, upscale_at, returned, end))
        result.good_s += (at - now) * share
        now = at
        if now == end or now == returned < min(fails_at, upscale_at):
            continue
        if fails_at <= now and where < away / slices:  # the slice is away already
            fails_at, recovery, where = next(failures, NEVER)
            continue
        if fails_at <= now:
            back = now + parameters.downscale_s
            result.good_s -= parameters.in_progress_s(now - since) * share
        else:  # an upscale comes at the end of a step
            back = now + parameters.upscale_s
            away -= waiting
            waiting, upscale_at = 0, INFINITY
        while fails_at <= now or fails_at < back:  # this failure, and others in the dead time
            if where >= away / slices:
                away += 1
                result.failures += 1
                heapq.heappush(returns, fails_at + recovery)
            fails_at, recovery, where = next(failures, NEVER)
        result.dead.append((now, back))
        now = since = back
    return result


# -------------------------------------------------------------------------------------------------
# Rounds: who contributes, and what waiting for each other costs.


@dataclass(frozen=True, slots=True)
class RoundRules:
    """When a round closes, and who waits for that.

    Args:
        quorum: contributions that close it; None: those of all learners.
        wait: `never`: a learner that has finished its work goes on; `overlap`: it stands still
            until the round has closed.
        grace_s: a round with its quorum waits at most so long for the others.
        round_s: seconds of work of a round (H inner steps) for a learner of speed 1.
        speeds: relative; learner k takes entry k modulo their number.
    """

    quorum: int | None = 1
    wait: str = "never"
    grace_s: float = 0.0
    round_s: float = 120.0
    speeds: tuple[float, ...] = (1.0,)

    def __post_init__(self) -> None:
        if self.quorum is not None and self.quorum < 1:
            raise SettingError(f"quorum is {self.quorum}; allowed: 1 or more, or all.")
        if self.wait not in WAITS:
            raise SettingError(f"wait is {self.wait!r}; allowed: {' | '.join(WAITS)}.")
        if not 0 <= self.grace_s < INFINITY:
            raise SettingError(f"grace_s is {self.grace_s}; allowed: 0 or more.")
        if not 0 < self.round_s < INFINITY:
            raise SettingError(f"round_s is {self.round_s}; allowed: above 0.")
        if not self.speeds or not all(0 < speed < INFINITY for speed in self.speeds):
            raise SettingError(f"speeds is {self.speeds}; allowed: numbers above 0.")


@dataclass(frozen=True, slots=True)
class Rounds:
    """What came of them."""

    rounds: int
    contributors: float  # the mean of a round
    stepping: tuple[float, ...]  # of each learner, the share of time neither dead nor waiting


class _AliveClock:
    """A learner's clock, which stands still while the learner is dead."""

    def __init__(self, dead: Dead) -> None:
        self._starts = np.array([start for start, _ in dead])
        self._ends = np.array([end for _, end in dead])
        self._lengths = np.concatenate([[0.0], np.cumsum(self._ends - self._starts)])
        self._alive_at_starts = self._starts - self._lengths[:-1]

    def read(self, at: float) -> float:
        """Seconds alive until `at`."""
        passed = int(np.searchsorted(self._starts, at))
        over = max(0.0, float(self._ends[passed - 1]) - at) if passed else 0.0
        return at - float(self._lengths[passed]) + over

    def when(self, alive_s: float) -> float:
        """When so many seconds alive are over."""
        return alive_s + float(self._lengths[np.searchsorted(self._alive_at_starts, alive_s)])


def simulate_rounds(
    dead: Sequence[Dead], rules: RoundRules, jitter: float, seconds: float, seed: int
) -> Rounds:
    """Play rounds until `seconds` are over.

    Args:
        dead: of each learner, in order.
        jitter: standard deviation of a round's work, as a share of it.

    Raises:
        ValueError: there are fewer learners than the quorum.
    """
    learners = len(dead)
    quorum = learners if rules.quorum is None else rules.quorum
    if quorum > learners:
        raise SettingError(f"quorum is {quorum}; allowed: 1 to {learners} (the learners), or all.")
    rng = np.random.default_rng(seed)
    base = [rules.round_s / rules.speeds[k % len(rules.speeds)] for k in range(learners)]
    clocks = [_AliveClock(own) for own in dead]

    def work(learner: int) -> float:
        return base[learner] * max(LEAST_SHARE, 1 + jitter * rng.standard_normal())

    ends = [clock.when(work(k)) for k, clock in enumerate(clocks)]
    waited = [0.0] * learners
    now, rounds, contributions = 0.0, 0, 0
    while now < seconds:
        close = sorted(ends)[quorum - 1]
        close = min(close + rules.grace_s, max(close, *ends))
        for k, clock in enumerate(clocks):
            if ends[k] > close:
                continue  # it goes on into the next round and has not waited
            contributions += 1
            begin = ends[k]
            if rules.wait == "overlap":
                begin = close
                until = clock.read(min(close, seconds))
                waited[k] += max(0.0, until - clock.read(ends[k]))
            while ends[k] <= close:  # a fast one that waits for nobody contributes once
                ends[k] = clock.when(clock.read(begin) + work(k))
                begin = ends[k]
        now, rounds = close, rounds + 1
    stepping = tuple(
        (clock.read(seconds) - lost) / seconds for clock, lost in zip(clocks, waited, strict=True)
    )
    return Rounds(rounds, contributions / rounds, stepping)


# -------------------------------------------------------------------------------------------------
# The whole fleet.


@dataclass(frozen=True, slots=True)
class FleetRow:
    """One row of the table; goodput and uptime in percent. `rounds`: if they were played."""

    learners: int
    elastic: bool
    chips: int
    goodput: float
    uptime: float
    rounds: Rounds | None = None


def simulate_fleet(
    learners: int,
    chips: int,
    elastic: bool,
    parameters: FleetParameters,
    seed: int,
    trace: FailureTrace | None = None,
    rules: RoundRules | None = None,
) -> FleetRow:
    """A fleet under failures that are drawn, or those of `trace`.

    Args:
        rules: rounds are played too: what waiting costs, and who contributes. None: learners never
            wait for each other.

    Raises:
        ValueError: no learner, fewer chips than learners, a quorum that they cannot reach, or a
            simulation that would take hours.
    """
    if learners < 1 or chips < learners:
        raise SettingError(
            f"learners is {learners}, chips is {chips}; allowed: at least 1 learner, and as many "
            "chips as learners."
        )
    seconds = parameters.seconds
    if rules is not None:
        _check_size(learners * seconds / rules.round_s, "rounds", "round_s", rules.round_s)
    if trace is None:
        events = chips * parameters.failures_per_chip_s * seconds
        _check_size(events, "failures", "mtbi_years", parameters.mtbi_years)
    else:
        events = len(trace.rows) * seconds / trace.seconds
        _check_size(events, "failures", "days", parameters.days)
    share = chips / learners
    times = []
    for index, own in enumerate(np.random.SeedSequence(seed).spawn(learners)):
        if trace is None:
            failures = draw_failures(share, parameters, np.random.default_rng(own))
        else:
            failures = trace.of_learner(index, learners)
        if elastic:
            times.append(simulate_elastic(failures, share / parameters.slice_chips, parameters))
        else:
            times.append(simulate_rigid(failures, parameters))
    goodputs, rounds = [time.goodput for time in times], None
    if rules is not None:
        dead = [time.dead for time in times]
        rounds = simulate_rounds(dead, rules, parameters.speed_jitter, seconds, seed)
        goodputs = [
            time.goodput * stepping / time.alive if time.alive else 0.0
            for time, stepping in zip(times, rounds.stepping, strict=True)
        ]
    goodput = 100 * (sum(goodputs) / learners)
    return FleetRow(learners, elastic, chips, goodput, 100 * uptime(times), rounds)


def _check_size(events: float, what: str, name: str, given: float) -> None:
    """Refuse a simulation that would take hours."""
    if events > MOST_EVENTS:
        raise SettingError(
            f"{name} is {given:g}, which makes {events:.0e} {what}; allowed: at most "
            f"{MOST_EVENTS:.0e}. Simulate fewer days or chips."
        )


def uptime(times: Sequence[LearnerTime]) -> float:
    """Share of the time in which at least one learner computes."""
    seconds = times[0].seconds
    edges = []
    for time in times:
        for start, end in time.dead:
            edges += [(start, 1), (min(end, seconds), -1)]
    edges.sort()
    down_s, dead, since = 0.0, 0, 0.0
    for at, change in edges:
        if dead == len(times):
            down_s += at - since
        dead += change
        since = at
    return 1 - down_s / seconds
