"""Predicts how a network affects a run's round interval, compression and merged tokens.

The protocol's own rules (`protocol/bandwidth/link_plan.py`) choose each link's bit width and the
rounds in which it takes part. Here they get modelled transfer times in place of measured times.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median

from dd_lightning.algorithm.grace import in_flight_bound
from dd_lightning.experiment.settings.network import INITIAL_WINDOW_BYTES, Link, WanProfile
from dd_lightning.lab.network.link import (
    BITS_PER_BYTE,
    RTO_MIN_S,
    Direction,
    flow_rate_bit_s,
    mean_recovery_s,
    rate_bit_s,
    spread,
    transfer_s,
)
from dd_lightning.protocol.bandwidth.link_plan import (
    FULL,
    LATE_SHARE,
    LEAST_FAR_S,
    LEAST_STRETCH,
    MOST_LEAD,
    PROMPT_SHARE,
    Allowance,
    allowance_for,
    cost,
    full_allowance,
    has_room,
    is_limiting,
    merged_share,
    overwritten_steps,
    round_interval_s,
)
from dd_lightning.protocol.bandwidth.participation import SLOW
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.learner_link import PING_EVERY_S
from dd_lightning.protocol.messages import MOST_SIZES
from dd_lightning.transport.frames import PIECE_BYTES, PIECES

REPORT_BYTES = 450  # a learner's report after each step
# The headers of one fragment, with its pull and answers.
HEADER_BYTES_UP = 510
HEADER_BYTES_DOWN = 320
PONG_BYTES = 45  # the answer to a report
SIZE_BYTES = 31  # each learner's size in that answer
LEAST_FREE = 0.1  # the share of an uplink that a learner's reports leave to its contributions
HALF_STEP = 0.5  # what a message waits for the next step boundary, on average
LATENCY_STEPS = 0.9  # from snapshot to apply, beside round trip, transfers and merge


@dataclass(frozen=True, slots=True)
class Way:
    """A learner's network path to the syncer, with the transfer times of one fragment."""

    region: str
    rtt_s: float
    alone_s: float  # up, while no other learner of its region sends
    up_s: float  # while all learners do
    down_s: float
    ramp_s: float = 0.0  # what TCP's slow start adds to an upload
    up: Allowance = FULL
    down: Allowance = FULL
    needs_help: bool = False  # it is asked before the others, and keeps its unmerged work
    slowness: float = 1.0  # its step, in steps of the run
    recovery_s: float = 0.0  # by which lost packets delay the end of each transfer

    @property
    def arrival_s(self) -> float:
        """The time from a pull to the arrival of its answer."""
        return self.rtt_s + self.up_s + self.recovery_s

    @property
    def busy_s(self) -> float:
        """The time for which an average round occupies the busier direction."""
        return max(self.up_s * self.up.share, self.down_s * self.down.share)


def ways_of(learners: int, network: WanProfile, up: float, down: float, step_s: float) -> list[Way]:
    """Return each learner's transfer times for uploads of `up` and downloads of `down` bytes."""
    if not network.needs_proxy:
        return [Way("local", 0.0, 0.0, 0.0, 0.0)] * learners
    regions = [network.region_of(index) for index in range(learners)]
    sharing = Counter(regions)
    sent_up = up + HEADER_BYTES_UP
    sent_down = down + HEADER_BYTES_DOWN
    ways = []
    for region in regions:
        link = network.link(region)
        rtt_s = link.rtt_ms / 1e3
        reports_s = REPORT_BYTES / step_s * BITS_PER_BYTE / flow_rate_bit_s(link, "up")
        free = max(LEAST_FREE, 1 - reports_s)
        uplink = spread(link, up, network.connections)
        downlink = spread(link, down, network.connections)
        alone_s = transfer_s(uplink, int(sent_up), "up") / free
        up_s = max(alone_s, sharing[region] * _line_s(link, sent_up, "up") / free)
        down_s = max(
            transfer_s(downlink, int(sent_down), "down"),
            sharing[region] * _line_s(link, sent_down, "down"),
        )
        idles = link.tcp != "none" and step_s > rtt_s + RTO_MIN_S  # else the window stays open
        ramp_s = slow_start_s(uplink, up) if idles else 0.0
        recovery_s = mean_recovery_s(uplink, up, "up")
        ways.append(Way(region, rtt_s, alone_s, up_s, down_s, ramp_s, recovery_s=recovery_s))
    ups = _sharing_line([way.up_s for way in ways], syncer_line_s(network, sent_up))
    downs = _sharing_line([way.down_s for way in ways], syncer_line_s(network, sent_down))
    return [
        replace(way, alone_s=way.alone_s + up_s - way.up_s, up_s=up_s, down_s=down_s)
        for way, up_s, down_s in zip(ways, ups, downs, strict=True)
    ]


def syncer_line_s(network: WanProfile, num_bytes: float) -> float:
    """Return the time for which so many bytes occupy the syncer's own line."""
    return BITS_PER_BYTE * num_bytes / 1e6 / (network.syncer_line_mbit_s or math.inf)


def _sharing_line(seconds: Sequence[float], line_s: float) -> list[float]:
    """Return the durations of simultaneous transfers that share one link with max-min fairness.

    `seconds` has each transfer's time on its own link. `line_s` is the time that one transfer alone
    needs on the shared link.
    """
    free = 1.0
    fair_s = 0.0
    for done, own_s in enumerate(sorted(seconds, reverse=True)):
        fair_s = line_s * (len(seconds) - done) / free
        if own_s <= fair_s:
            break
        free -= line_s / own_s
    return [max(own_s, fair_s) for own_s in seconds]


def _line_s(link: Link, size: float, way: Direction) -> float:
    return BITS_PER_BYTE * size / rate_bit_s(link, way)


def slow_start_s(link: Link, num_bytes: float) -> float:
    """Return the time that TCP's slow start adds to a transfer over an idle connection.

    The window begins small and doubles in each round trip, until it holds all or fills the path.
    The pieces of a large payload begin so on several connections at once.
    """
    rtt_s = link.rtt_ms / 1e3
    path_bytes = rtt_s * flow_rate_bit_s(link, "up") / BITS_PER_BYTE
    connections = min(len(PIECES), math.ceil(num_bytes / PIECE_BYTES))
    window = connections * INITIAL_WINDOW_BYTES
    waits = 0
    sent = window
    while sent < num_bytes and window < path_bytes:
        window *= 2
        waits += 1
        sent += window
    return waits * rtt_s - transfer_s(link, sent - window)  # which have left meanwhile


class RoundTimes:
    """The rounds of a run in its steady state.

    Args:
        ways: each learner's transfer times in the run's codec (4 bits if it adapts).
        room: how many contributions of each learner the syncer holds at once.
        least_s: the time that the syncer's merges need between two rounds.
        work_s: what encoding, merging and decoding add to a round.

    Attributes:
        ways: the transfer times after each link has got its bit width and its share of the rounds.
        interval_s: the time from one round to the next.
        is_halved: whether there is room for merges twice as often as planned.
        steady_h: steps between two merges of a fragment.
        stall_s: the mean time that a learner waits in each step.
    """

    def __init__(
        self,
        config: SyncerConfig,
        ways: Sequence[Way],
        step_s: float,
        room: int,
        least_s: float,
        work_s: float,
    ) -> None:
        algorithm = self._algorithm = config.algorithm
        self._quorum = config.quorum
        self._step_s = step_s
        self._work_s = work_s
        self._steps = algorithm.sync_every / algorithm.fragments  # between two rounds, as planned
        self.waits = algorithm.wait == "overlap"
        self.adapts = algorithm.adapts
        self.full = full_allowance(algorithm.codec)
        self.ways = list(ways)
        fitted_s = self._fit_links() if self.adapts else 0.0
        self.is_halved = algorithm.may_halve_interval and self._has_room(least_s)
        if self.is_halved:
            self._steps *= LEAST_STRETCH
            fitted_s *= LEAST_STRETCH
        least_s = max(least_s, self._steps * step_s, fitted_s)
        needed_s, self.in_flight = self._lockstep(room) if self.waits else self._decoupled(room)
        self.interval_s = max(least_s, needed_s)
        self.stall_s = max(0.0, self.interval_s / self._steps - step_s) if self.waits else 0.0
        self.steady_h = self.interval_s * algorithm.fragments / (step_s + self.stall_s)

    def latency_steps(self, way: Way) -> float:
        """Return the steps from the copy of a fragment until its merge is applied."""
        grace_s = self._grace_s if self.adapts else 0.0
        arrival_s = max(way.arrival_s, self._quorum_s + grace_s)
        steps = (
            LATENCY_STEPS * way.slowness + (arrival_s + self._work_s + way.down_s) / self._step_s
        )
        return min(steps, self._algorithm.overlap) if self.waits else steps

    def blends(self, way: Way) -> bool:
        """Return whether this learner usually rebases or mixes a merge, and does not overwrite."""
        algorithm = self._algorithm
        latency = self.latency_steps(way)
        if algorithm.apply == "rebase":
            return True
        if way.needs_help:
            return way.up.share < 1 or latency > PROMPT_SHARE * algorithm.sync_every
        is_late = latency > LATE_SHARE * algorithm.sync_every
        return algorithm.apply == "mix" or (algorithm.apply == AUTO and is_late)

    def is_left_out(self, way: Way) -> bool:
        """Return whether rounds close before this learner's uploads arrive."""
        if way.arrival_s <= self._quorum_s and way.busy_s <= self._of_quorum("busy_s"):
            return False
        if way.needs_help:
            cycle_s = self._algorithm.fragments * self.interval_s
            return way.slowness * self._step_s + way.arrival_s > MOST_LEAD * cycle_s
        is_late = way.arrival_s - self._quorum_s > max(self._cap_s, HALF_STEP * self._step_s)
        return is_late or way.busy_s > self.interval_s

    def lost_share(self, way: Way, steps: int | None = None) -> float:
        """Return the share of a learner's tokens that no merge gets, in a run of so many steps.

        A learner on a slow link also loses about half the work between two of its uploads of a
        fragment, since the last merge does not wait for it.
        """
        lost = self._steady_loss(way)
        if steps and way.needs_help and way.arrival_s > self._quorum_s:
            lost += self.steady_h / way.up.share / 2 / steps
        return min(1.0, lost)

    def _steady_loss(self, way: Way) -> float:
        """Return the share of a learner's tokens that no merge gets, apart from the run's end."""
        algorithm = self._algorithm
        latency = self.latency_steps(way)
        if self.is_left_out(way):
            return 1.0
        if algorithm.apply == "rebase":
            return 0.0
        if way.needs_help:
            queued = (way.up.queued_rounds + way.down.queued_rounds) / 2  # half the most, each way
            latency += queued * self.interval_s / self._step_s
            lost = 1 - merged_share(latency, algorithm.sync_every, way.up, way.down)
            return lost * algorithm.sync_every / self.steady_h
        if algorithm.apply == AUTO:
            return overwritten_steps(latency, LATE_SHARE * algorithm.sync_every) / self.steady_h
        lost = min(1.0, latency / self.steady_h)
        return (1 - algorithm.mix_alpha) * lost if algorithm.apply == "mix" else lost

    @property
    def _planned_s(self) -> float:
        return self._step_s * self._algorithm.sync_every / max(2, self._algorithm.fragments)

    def _has_room(self, work_s: float) -> bool:
        if len(self.ways) < 2 or any(way.needs_help for way in self.ways):
            return False
        delay_share = fmean(map(self.latency_steps, self.ways)) / self._algorithm.sync_every
        return has_room(self._planned_s, max(way.busy_s for way in self.ways), work_s, delay_share)

    def _fit_links(self) -> float:
        """Choose each link's bit width and share of the rounds, and return the round interval."""
        algorithm = self._algorithm
        planned_s = self._planned_s
        interval_s = round_interval_s(planned_s, [way.busy_s for way in self.ways], self._quorum)
        arrivals_s = [way.rtt_s + way.up_s * self.full.traffic for way in self.ways]
        nearest_s = min(arrivals_s)
        far_s = nearest_s + max(LEAST_FAR_S, (algorithm.grace_cap_steps - 1) * self._step_s)
        for index, way in enumerate(self.ways):
            is_slow = way.slowness > SLOW and algorithm.shares_clock
            up = self._settled(way.up_s, way.recovery_s, interval_s)
            down = self._settled(way.down_s, way.recovery_s, interval_s)
            is_thin = is_limiting(min(up, down), self.full, interval_s / planned_s)
            self.ways[index] = replace(
                way,
                alone_s=way.alone_s * cost(up.bits),
                up_s=way.up_s * cost(up.bits),
                down_s=way.down_s * cost(down.bits),
                up=up,
                down=down,
                needs_help=is_thin or arrivals_s[index] > far_s or is_slow,
            )
        return interval_s

    def _settled(self, full_s: float, recovery_s: float, interval_s: float) -> Allowance:
        """Return the allowance at which a link settles.

        The protocol times whole transfers, and fewer bits do not shorten the wait for a lost
        packet. So a lossy link looks slower after each step down.
        """
        allowance = self.full
        while True:
            lower = allowance_for(full_s + recovery_s / cost(allowance.bits), interval_s)
            if not lower < allowance:
                return allowance
            allowance = lower

    def _decoupled(self, room: int) -> tuple[float, int]:
        """Return the interval that links and round trips allow, and the rounds in flight."""
        algorithm = self._algorithm
        ways = [way for way in self.ways if not way.needs_help]
        if isinstance(algorithm.max_in_flight, int):
            in_flight = min(algorithm.max_in_flight, algorithm.fragments)
        else:
            in_flight = in_flight_bound(
                median(way.rtt_s + way.alone_s + way.ramp_s for way in ways or self.ways),
                self._step_s,
                self._grace_s,
                median(way.busy_s for way in ways) if ways else 0.0,
                self._steps * algorithm.fragments,
                algorithm.fragments,
            )
        in_flight = min(in_flight, room)
        open_s = self._quorum_s + HALF_STEP * self._step_s + self._grace_s
        return max(self._of_quorum("up_s"), open_s / in_flight), in_flight

    def _lockstep(self, room: int) -> tuple[float, int]:
        """Return the shortest round interval and the number of rounds in flight, if learners wait.

        They wait for a merge `overlap` steps after their upload.
        """
        algorithm = self._algorithm
        in_flight = min(int(algorithm.overlap / self._steps) + 1, algorithm.fragments, room)
        trips_s = sorted(way.arrival_s + way.ramp_s + way.down_s for way in self.ways)
        trip_s = self._work_s + trips_s[self._quorum - 1]
        steps_after = max(0.0, in_flight * self._steps - algorithm.overlap)  # to the next upload
        needed_s = (trip_s + steps_after * self._step_s) / in_flight
        return max(needed_s, self._of_quorum("busy_s")), in_flight

    def _of_quorum(self, name: str) -> float:
        """Return the k-th smallest value of the `Way` attribute `name`, where k is the quorum."""
        return float(sorted(getattr(way, name) for way in self.ways)[self._quorum - 1])

    @property
    def _quorum_s(self) -> float:
        return self._of_quorum("arrival_s")

    @property
    def _cap_s(self) -> float:
        algorithm = self._algorithm
        cap_s = algorithm.grace_estimator().cap_s(self._step_s)
        return 0.0 if algorithm.grace_rule == "none" else cap_s

    @property
    def _grace_s(self) -> float:
        """The time that a round waits after its quorum, for uploads that arrive within the cap."""
        quorum_s = self._quorum_s
        late = [way.arrival_s - quorum_s for way in self.ways if not way.needs_help]
        return max([0.0, *(seconds for seconds in late if seconds <= self._cap_s)])


def pong_bytes_per_step(learners: int, step_s: float, heartbeat_s: float) -> float:
    """Return the bytes with which the syncer answers the reports of one learner's step."""
    pongs = min(step_s / PING_EVERY_S, max(1.0, step_s / heartbeat_s))
    return pongs * (PONG_BYTES + SIZE_BYTES * min(learners, MOST_SIZES))
