"""Measures each learner's link, and gives it the bits and turns of `link_plan.py`.

Links are measured in every run, but only `algorithm.codec=auto` acts on that during training.
`participation.py` decides what follows for the rounds.

A link's speed is kept as `full_s`: the seconds for which a mean fragment in 4 bits occupies it. Its
*allowance* is the bits and the share of the rounds that it gets, and it is *thin* if that is less
than a good link gets. If all links are thin, rounds come `stretch` times rarer than planned.
If all have room, `stretch` is one half.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median_low
from typing import Any, Protocol

from dd_lightning.algorithm.grace import MovingAverage
from dd_lightning.protocol.bandwidth.link_plan import (
    FULL,
    FULL_BITS,
    LEAST_S,
    LEAST_STRETCH,
    RETURN_USE,
    WHOLE_BITS,
    Allowance,
    Participation,
    allowance_for,
    cost,
    full_allowance,
    has_room,
    is_limiting,
    round_interval_s,
    too_few_merges,
)
from dd_lightning.protocol.layout import THINNEST_RATE
from dd_lightning.protocol.members import JOINING, PAUSED, TRAINING, Member, median_step
from dd_lightning.protocol.messages import ContributionHeader
from dd_lightning.protocol.safeguards.health import WatchedRun

SAMPLES = 5  # transfers whose median is the link's speed
CLEAR_S = 2.0  # one transfer that takes so long is believed without a second one
LEAST_SIZE = cost(1) / 2  # the time of a smaller transfer is mostly overhead
RAMP_TRIPS = 16  # round trips that TCP's slow start may take, on a new or idle connection
FIRST_WINDOW_BYTES = 14_600  # so much TCP sends at once, without a slow start
IDLE_S = 0.2  # Linux's least retransmission timeout: after a longer pause, TCP may start anew
FADE = 0.99  # of a link's margin stays with each upload that does not need it
ALIKE = 2.0  # links whose speeds differ by less than this factor wait for each other
RETRY_CYCLES = 16  # merges of each fragment, after which a doubtful measurement is made anew
LEAST_CODED = 1 << 20  # elements; the time to encode fewer only tells how busy a machine is
MOST_NOTES = 6  # about one learner's link; the tape and the status have every change


@dataclass(slots=True)
class Direction:
    """One direction of a link. A *size* is a multiple of a mean fragment in 4 bits."""

    allowance: Allowance = FULL
    full_s: float | None = None  # for which size 1 occupies it; None: not measured yet
    arrived_s: float = -math.inf  # when the last payload came through
    samples: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    better: list[Allowance] = field(default_factory=list)  # what would have fitted in recent rounds
    thin_in: float = -math.inf  # the last round in which it was thin

    @property
    def is_unknown(self) -> bool:
        """Whether it has never been measured, as opposed to being measured anew."""
        return self.full_s is None and self.thin_in == -math.inf

    def allow(self, fitting: Allowance, patience: int) -> None:
        """Move the allowance toward `fitting`, the most traffic that the link can carry now.

        It falls at once, because excess traffic fills buffers that drain slowly. It rises only as
        far as has fitted in `patience` rounds in a row.
        """
        self.better = [*self.better, fitting] if fitting > self.allowance else []
        if not self.better or len(self.better) >= patience:
            self.allowance = min(self.better, default=fitting)
            self.better = []

    def timed(self, size: float, earliest_s: float, now: float, most_s: float = math.inf) -> None:
        """Record a payload that an infinitely fast link would have brought at `earliest_s`.

        Args:
            most_s: the greatest `full_s` that this transfer can be evidence of.
        """
        seconds = max(0.0, now - max(earliest_s, self.arrived_s))
        self.arrived_s = now
        if size < LEAST_SIZE:
            return
        self.samples.append(min(seconds / size, most_s))
        if len(self.samples) > 1 or self.samples[-1] * size > CLEAR_S:
            self.full_s = median_low(self.samples)

    def seconds(self, size: float) -> float:
        """Return for how long a payload of that size occupies the link."""
        return size * (self.full_s or 0.0)

    @property
    def turn_s(self) -> float:
        """The seconds of a mean fragment in the allowed bits."""
        return self.seconds(cost(self.allowance.bits))


@dataclass(slots=True)
class Link:
    """What is known of one learner's link. It outlasts connections and processes."""

    up: Direction = field(default_factory=Direction)
    down: Direction = field(default_factory=Direction)
    part: Participation = field(default_factory=Participation)
    rests_until_s: float = -math.inf  # after a late upload it skips turns, so that its queue drains
    notes: int = 0
    least_rtt_s: float = math.inf
    margin_s: float = 0.0  # by which recent uploads took longer than its speed explains
    codec_s: float = 0.0  # the part of a transfer in which the learner encodes or decodes

    def latency_s(
        self, direction: Direction, rtt_s: float, full: Allowance = FULL, stretch: float = 1.0
    ) -> float:
        """Return the part of a transfer's time that fewer bytes would not shorten.

        A thin direction fills the routers' buffers and so lengthens the round trip. That delay
        belongs to its own transfers, but not to those of a much faster opposite direction.
        """
        self.least_rtt_s = min(self.least_rtt_s, rtt_s or math.inf)
        is_thin = is_limiting(direction.allowance, full, stretch)
        # A direction that is over four times as fast as the slower one has not filled the buffers.
        is_cause = is_thin and ALIKE**2 * direction.seconds(1) >= self.full_s
        return min(rtt_s, self.least_rtt_s) if is_cause else rtt_s

    @property
    def full_s(self) -> float:
        """The seconds of a fragment in 4 bits, in the slower direction."""
        return max(self.up.seconds(1), self.down.seconds(1))

    def fields(self) -> dict[str, float]:
        """Return the allowances as the tape and the status have them."""
        names = ("up_bits", "up_share", "down_bits", "down_share")
        return dict(zip(names, (*self.up.allowance, *self.down.allowance), strict=True))


class LinkedRun(WatchedRun, Protocol):
    """What `Links` uses of the `RunState` that holds it."""

    epoch: int
    elements: tuple[int, ...]
    step_s: float
    book: Any

    @property
    def live(self) -> list[Member]: ...
    @property
    def training(self) -> list[Member]: ...
    @property
    def max_steps(self) -> int | None: ...
    def in_state(self, *states: str) -> list[Member]: ...
    def warn_once(self, key: str, text: str) -> None: ...
    def withdraw(self, key: str) -> None: ...


class Links:
    """The links of all learners of a run."""

    def __init__(self, run: LinkedRun) -> None:
        self.run = run
        self.stretch = 1.0  # the time between two rounds, over the planned one
        self.delay = MovingAverage()  # the steps from a learner's snapshot until it has the merge
        self.merge_s = MovingAverage()
        self._roomy_rounds = 0  # in a row
        self._has_had_room = False
        self._few_since_s = math.inf  # from when the links have left too few merges
        self._step_s = MovingAverage()  # smoothed, so that uneven steps change no allowance
        self._links: dict[str, Link] = run.by_learner({})

    def of(self, member: Member) -> Link:
        """Return that learner's link."""
        if member.learner not in self._links:
            self._links[member.learner] = Link(Direction(self.full), Direction(self.full))
        return self._links[member.learner]

    def part(self, member: Member) -> Participation:
        """Return how that learner takes part in the rounds."""
        return self.of(member).part

    @property
    def adapts(self) -> bool:
        """Whether traffic is fitted to the links."""
        return self.run.config.algorithm.adapts

    @property
    def full(self) -> Allowance:
        """What a good link gets in this run."""
        return full_allowance(self.run.config.algorithm.codec)

    def is_thin(self, direction: Direction) -> bool:
        """Whether this direction of a link carries less than the run has planned."""
        return is_limiting(direction.allowance, self.full, self.stretch)

    @property
    def step_s(self) -> float:
        """The seconds of one of the run's steps; 0 before the first."""
        return self._step_s.value or self.run.step_s or median_step(self.run.training) or 0.0

    @property
    def planned_s(self) -> float:
        """The planned time between two rounds. A run of one fragment has half of that time for
        each direction, since its download must be over before its next upload."""
        return self.step_s * self.run.config.algorithm.sync_every / max(2, len(self.run.versions))

    @property
    def interval_s(self) -> float:
        """The seconds within which a link must carry one fragment. More frequent rounds do not
        shorten them, so that they cost no link its bits."""
        return max(LEAST_S, max(1.0, self.stretch) * self.planned_s)

    @property
    def cycle_s(self) -> float:
        """The time between two merges of a fragment."""
        return self.stretch * self.step_s * self.run.config.algorithm.sync_every

    def size(self, fragment: int, bits: int) -> float:
        """Return the size of that fragment in so many bits."""
        return cost(bits) * self.run.elements[fragment] / max(1.0, fmean(self.run.elements))

    def uploaded(
        self, member: Member, header: ContributionHeader, asked_s: float, now: float
    ) -> None:
        """Time the answer to a pull that left at `asked_s`."""
        is_whole = self.adapts and header.payload.kind == "values"
        size = self.size(header.fragment, WHOLE_BITS if is_whole else header.bits or self.full.bits)
        link = self.of(member)
        began_s = asked_s + header.boundary_wait_s
        if began_s < member.donated_until_s:  # that says nothing of what the link can carry
            return
        self.timed(member, link.up, size, began_s, now)
        if header.bits == link.up.allowance.bits:
            excess_s = now - began_s - self.travel_s(member) - self.step_s / 2
            link.margin_s = max(FADE * link.margin_s, excess_s)

    def timed(
        self, member: Member, direction: Direction, size: float, began_s: float, now: float
    ) -> None:
        """Record a transfer that has taken from `began_s` until now, with one round trip."""
        link = self.of(member)
        if size < 1 and member.state == JOINING and not member.rtt_s:
            size = 0.0  # It is not timed, since a small size would magnify the unknown round trip.
        earliest_s = began_s + link.latency_s(direction, member.rtt_s, self.full, self.stretch)
        # A short transfer after a pause may be all slow start. An overloaded link never pauses.
        rtt_s = min(member.rtt_s, link.least_rtt_s)
        has_paused = earliest_s > direction.arrived_s + IDLE_S
        is_large = size * fmean(self.run.elements) * FULL_BITS / 8 > FIRST_WINDOW_BYTES
        may_ramp = is_large and has_paused and now < earliest_s + RAMP_TRIPS * rtt_s
        is_excused = may_ramp and self.adapts and not self.is_thin(direction)
        direction.timed(
            size, earliest_s, now, RETURN_USE * self.interval_s if is_excused else math.inf
        )

    def coded(self, member: Member, codec_s: float) -> None:
        """Take a learner's time to encode or decode a fragment, and warn if rounds have less."""
        self.of(member).codec_s = codec_s
        if codec_s > LEAST_S and member.took_part and codec_s > self.planned_s:
            self._warn_of_cpu(member)
        elif 2 * codec_s <= self.planned_s:
            self.run.withdraw(f"cpu {member.learner}")

    def cpu_limit(self, member: Member) -> str:
        """Return cause and advice if a learner's CPU delays its transfers more than its link."""
        link = self.of(member)
        planned_s = self.planned_s
        longest_s = max(2 * LEAST_S, planned_s, link.up.turn_s, link.down.turn_s)
        is_mostly_codec = link.codec_s > longest_s / 2
        if not (is_mostly_codec and planned_s and max(self.run.elements) >= LEAST_CODED):
            return ""
        sync_every = math.ceil(2 * self.run.config.algorithm.sync_every * link.codec_s / planned_s)
        return (
            f"its CPU takes {link.codec_s:.2g} s to encode or decode a fragment, and a round "
            f"leaves {planned_s:.2g} s for that. Give its rank 0 more free cores, or take "
            f"algorithm.sync_every={sync_every} in a new run"
        )

    def _warn_of_cpu(self, member: Member) -> bool:
        if cause := self.cpu_limit(member):
            text = f"learner {member.learner} cannot keep up with the rounds: {cause}"
            self.run.warn_once(f"cpu {member.learner}", text)
        return bool(cause)

    def is_overloaded(self, member: Member) -> bool:
        """Whether the link cannot carry a full fragment in every round, under any codec."""
        return allowance_for(self.of(member).full_s, self.planned_s) < self.full

    def remedy(self, member: Member) -> str:
        """Return the advice for a learner whose uploads miss their rounds."""
        algorithm = self.run.config.algorithm
        steps = 1 + self.travel_s(member) / (self.step_s or math.inf)
        if not self.adapts and (self.is_overloaded(member) or steps < algorithm.sync_every / 2):
            return "In a new run, algorithm.codec=auto fits each learner's traffic to its link"
        sync_every = math.ceil(2 * max(steps, algorithm.sync_every))
        codec = "" if self.adapts else " and algorithm.codec=auto"
        return f"Give it time with algorithm.sync_every={sync_every}{codec}, in a new run"

    # ------------------------------------------------------------------ the plan

    def least_interval_s(self, members: Sequence[Member]) -> float:
        """Return the time that these learners' links need between rounds; 0: what is planned."""
        planned_s = self.planned_s if self.adapts else 0.0
        if not planned_s:
            return 0.0
        links_s = [self.of(member).full_s for member in members]
        needed_s = round_interval_s(planned_s, links_s, self.run.config.quorum)
        return needed_s if needed_s > planned_s else 0.0

    def fit_allowances(self, now: float) -> bool:
        """Bring all allowances up to date with the measurements; False where none are given."""
        run = self.run
        if not self.adapts or not self.planned_s:
            return False
        if run.step_s:
            self._step_s.add(run.step_s)
        active = run.in_state(TRAINING, PAUSED)
        stretch_before = max(1.0, self.stretch)
        is_roomy = self._is_roomy(active)
        self.stretch = max(1.0, self.least_interval_s(active) / self.planned_s)
        # Rarer rounds give every link more time. That is no noise, so allowances follow at once.
        has_more_time = RETURN_USE * self.stretch > stretch_before
        if is_roomy:
            self.stretch = LEAST_STRETCH
        patience = 1 if has_more_time else max(2 * SAMPLES, len(run.versions))
        for member in run.live:
            link = self.of(member)
            before = link.fields()
            for direction, least_s in (
                (link.up, 0.0),
                (link.down, self._least_down_s(member, now)),
            ):
                if self.is_thin(direction):
                    direction.thin_in = run.book.next_round
                # So short a transfer may be all overhead, which looks larger the fewer bits it has.
                is_doubtful = self.is_thin(direction) and direction.turn_s <= 2 * LEAST_S
                if is_doubtful and run.book.next_round % (RETRY_CYCLES * len(run.versions)) == 0:
                    direction.allowance = self.full
                    direction.full_s = None
                    direction.samples.clear()
                full_s = max(least_s, direction.seconds(1))
                fitting = allowance_for(full_s, self.interval_s, direction.allowance)
                direction.allow(min(fitting, self.full), patience)
            if link.fields() != before:
                self._announce(member, link, before, now)
        self._forecast(active, now)
        return True

    def _forecast(self, active: Sequence[Member], now: float) -> None:
        """Warn if the links leave too few merges, and have done so for more than a busy moment."""
        run = self.run
        shares = [self.of(member).up.allowance.share for member in active]
        is_limited = self.stretch > 1 or min(shares, default=1) < 1
        if not (is_limited and run.max_steps):
            run.withdraw("few merges")
        planned = (run.max_steps or 0) / run.config.algorithm.sync_every
        text = too_few_merges(planned, self.stretch, shares) if is_limited else ""
        self._few_since_s = min(self._few_since_s, now) if text else math.inf
        slowest_s = max((self.of(member).full_s for member in active), default=0.0)
        is_lasting = now + slowest_s >= self._few_since_s + CLEAR_S  # one long transfer is enough
        if is_lasting and not any(map(self.cpu_limit, active)):  # that cause has its own warning
            run.warn_once("few merges", text)

    def _is_roomy(self, active: Sequence[Member]) -> bool:
        """Count a round, and return whether there has been room during a whole cycle of them."""
        run = self.run
        algorithm = run.config.algorithm
        if not algorithm.may_halve_interval or self.delay.value is None:
            return False
        links = [self.of(member) for member in active]
        is_even = len(links) > 1 and not any(link.part.bits for link in links)
        merge_s = (self.merge_s.value or 0.0) / run.config.part[1]
        fits = is_even and has_room(
            self.planned_s,
            max(link.full_s for link in links),
            max(merge_s, *(link.codec_s for link in links)),
            self.delay.value / algorithm.sync_every,
            had_room=self.stretch < 1,
        )
        self._roomy_rounds = self._roomy_rounds + 1 if fits else 0
        if self._roomy_rounds < len(run.versions):
            return False
        if not self._has_had_room:
            self._has_had_room = True
            run.note(
                f"the links have room, so merges come every {algorithm.sync_every / 2:g} steps "
                "while that lasts; algorithm.halves_interval=false saves half of that traffic"
            )
        return True

    def _least_down_s(self, member: Member, now: float) -> float:
        """Return a lower bound on an unmeasured downlink's seconds for a 4-bit fragment.

        The bound comes from the age of the oldest unfinished download, and is 0 without evidence.
        Waiting for that download would let every fragment fall behind, and need a keyframe.
        """
        outbox = member.outbox
        if self.of(member).down.full_s is not None or not outbox.under_way:
            return 0.0
        fragment, (_, sent_s) = next(iter(outbox.under_way.items()))
        size = outbox.sizes[fragment]
        seconds = now - sent_s - member.rtt_s
        is_clear = seconds > max(CLEAR_S, RAMP_TRIPS * member.rtt_s)
        return seconds / size if size >= LEAST_SIZE and is_clear else 0.0

    def upload_s(self, member: Member) -> float:
        """Return how long one upload may take. A link that is not measured may be the thinnest."""
        full_s = self.of(member).up.full_s
        return max(self.run.elements) * FULL_BITS / 8 / THINNEST_RATE if full_s is None else full_s

    def travel_s(self, member: Member) -> float:
        """Return the time that a pull and its answer spend on the link."""
        up = self.of(member).up
        return member.rtt_s + up.turn_s + up.allowance.queued_rounds * self.interval_s

    def _announce(
        self, member: Member, link: Link, before: Mapping[str, float], now: float
    ) -> None:
        self.run.write_row("link", learner=member.learner, **link.fields())
        if self._warn_of_cpu(member):
            return
        is_news = any(int(value) != int(before[name]) for name, value in link.fields().items())
        if is_news and link.notes < MOST_NOTES:  # other bits, or the beginning or end of turns
            link.notes += 1
            least_s = self._least_down_s(member, now)
            seconds = max(least_s, link.full_s) * self.full.traffic
            takes = f"over {seconds:.3g}" if least_s > link.full_s else f"{seconds:.3g}"
            self.run.note(
                f"to fit its link, learner {member.learner} sends {link.up.allowance} and receives "
                f"{link.down.allowance}. A fragment in {self.full.bits} bits takes {takes} s "
                f"in the slower direction, and one is due every {self.interval_s:.3g} s"
            )

    # ------------------------------------------------------------------ turns

    def holds_up(self, member: Member, members: Sequence[Member]) -> bool:
        """Whether a quorum of these learners have much faster links than this one."""
        faster = [peer for peer in members if ALIKE * self.of(peer).full_s < self.of(member).full_s]
        return len(faster) >= self.run.config.quorum

    def was_late(self, member: Member, by_s: float, now: float) -> None:
        """Let an uplink rest for as long as it is behind."""
        link = self.of(member)
        link.rests_until_s = max(link.rests_until_s, now + min(by_s + link.up.turn_s, self.cycle_s))

    def is_stale(self, member: Member, fragment: int) -> bool:
        """Whether the learner trains on so old a version that its work would do harm."""
        epoch, held = member.versions[fragment]
        run = self.run
        return (
            epoch != run.epoch or run.versions[fragment][1] - held > run.config.algorithm.max_stale
        )

    # ------------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, list[float | None]]:
        """Return each thin link's `full_s` up and down, so that a restarted syncer knows them."""
        thin = {name: link for name, link in self._links.items() if link.part.takes_turns}
        return {name: [link.up.full_s, link.down.full_s] for name, link in thin.items()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue with the times of `state()`. Each link is thin until a round judges it anew."""
        for name, (up_s, down_s) in state.items():
            up = Direction(self.full, up_s)
            down = Direction(self.full, down_s)
            self._links[name] = Link(up, down, Participation(takes_turns=True))
