"""What the syncer knows of each learner, and the run's clock that their steps make.

Nothing is decided here: admission, rounds and the end of a run read and change these records.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from dd_lightning.algorithm.grace import Lateness, StepTime
from dd_lightning.protocol.accounts import Account
from dd_lightning.protocol.messages import Contents, Join, Pull, Version

JOINING, TRAINING, PAUSED, FINISHING = "joining", "training", "paused", "finishing"
GONE, LOST = "gone", "lost"
LIVE = frozenset({JOINING, TRAINING, PAUSED, FINISHING})
AT_HAND = (TRAINING, FINISHING)  # the states in which a learner can be asked for its weights

CLOCK_SLACK = 8  # steps that a learner's schedule clock may be behind the run's
KEPT_STEPS = 2048  # boundaries whose durations are kept for the quantiles


@dataclass(slots=True)
class FragmentOffers:
    """New versions that one learner is to get. Of each fragment only the newest waits, and few are
    sent at a time: without that, a slow link would deliver values that are hundreds of steps old.
    """

    waiting: dict[int, None] = field(default_factory=dict)  # in the order of the first offer
    under_way: dict[int, tuple[Version, float]] = field(default_factory=dict)  # since when
    arrived: dict[int, Version] = field(default_factory=dict)  # newest that the learner has
    sent_again: set[int] = field(default_factory=set)
    patience: float = 1.0  # doubled whenever something was sent again that was only slow
    needed: set[int] = field(default_factory=set)  # must be sent, however thin the link is
    sizes: dict[int, float] = field(default_factory=dict)  # of what was sent last (`links.py`)

    def offer(self, fragment: int, is_needed: bool = True) -> None:
        """The fragment has a version that this learner lacks."""
        if is_needed:
            self.needed.add(fragment)
        self.waiting.setdefault(fragment)

    def withdraw(self, fragment: int) -> None:
        """Do not send it after all."""
        self.waiting.pop(fragment, None)
        self.needed.discard(fragment)

    def next(self, most: int) -> int | None:
        """The fragment to send now, if fewer than `most` are under way."""
        if len(self.under_way) >= most:
            return None
        return next((p for p in self.waiting if p not in self.under_way), None)

    def sent(self, fragment: int, version: Version, now: float, size: float = 0.0) -> None:
        """It went out."""
        self.withdraw(fragment)
        self.sizes[fragment] = size
        self.under_way[fragment] = (version, now)

    def received(self, fragment: int, version: Version) -> bool:
        """The learner has it; whether it was the one under way."""
        entry = self.under_way.get(fragment)
        if fragment in self.sent_again and entry is None and version == self.arrived.get(fragment):
            self.sent_again.discard(fragment)
            self.patience *= 2
        self.arrived[fragment] = max(version, self.arrived.get(fragment, version))
        if entry is None or version < entry[0]:
            return False
        del self.under_way[fragment]
        return True

    def versions(self, fragment: int) -> list[Version]:
        """The newest that has arrived, and the one under way."""
        under_way, _ = self.under_way.get(fragment, (None, 0.0))
        return [one for one in (self.arrived.get(fragment), under_way) if one is not None]

    def expire(self, now: float, after_s: float) -> None:
        """What was sent so long ago and never acknowledged waits again."""
        before = now - self.patience * after_s
        for fragment in [p for p, (_, sent_s) in self.under_way.items() if sent_s < before]:
            del self.under_way[fragment]
            self.offer(fragment)
            self.sent_again.add(fragment)


@dataclass(slots=True)
class Final:
    """How far a learner that has finished is with handing in one fragment."""

    pull: Pull | None = None  # the question that stands
    asked_s: float = 0.0
    waits: bool = False  # for a place in the learner's `Room`
    has_come: bool = False  # the answer to a final pull, whether it was merged or not
    needs_values: bool = False  # a difference has come whose base is not kept
    done: bool = False  # it holds nothing of it any more
    was_dropped: bool = False  # it was asked for, and then not waited for


@dataclass(slots=True)
class Pace:
    """How a learner's schedule stands to the run's progress."""

    position: int = 0  # as it has reported
    lead: float | None = None  # where its own steps would take the run; None before any report
    step_s: float = 0.0  # the median of its last steps; 0: not known yet
    bunch: int = 0  # further steps that came with its last one, as from a stalled link
    begins_at: int | None = None  # `Welcome.position`
    sent: tuple[int, int] | None = None  # epoch and number of the last `Clock` for it
    sent_s: float = -math.inf
    sent_pace: float = 1.0  # of that `Clock`
    stepped_s: float | None = None  # when it last reported a step
    sent_back: tuple[int, int] | None = None  # the first `Clock` after its reload
    rate: float | None = None  # its learning rate
    rate_agreed: tuple[int, int] | None = None  # progress and step when that was like the others'


@dataclass(slots=True)
class Standing:
    """A learner's whole model, as `worth.py` compares it. Without `bases` it has none.

    Attributes:
        account: by whose odometer the model grows; None for a snapshot.
        bases: what the global version under each fragment contains.
        measured: the learner's own tokens in each fragment, at that `odometer`.
        to_hand_in: the fragments in which ordinary rounds are still to ask for its own work.
        was_late_in: the fragments in which that work has missed a round.
        order: of the `Staged` fragments that it is sent; 0 while it gets none.
        unsent: the fragments of that order that are still to leave.
        last: the one of them that completes it, once all others have left.
        rests_until_s: no pass is begun for it until then, since its upload has failed.
    """

    account: Account | None
    versions: tuple[Version, ...] = ()
    bases: Sequence[Contents] = ()
    measured: Sequence[int] = ()
    odometer: int = 0
    is_richer: bool = False  # than the global model, at the last review
    to_hand_in: set[int] = field(default_factory=set)
    was_late_in: set[int] = field(default_factory=set)
    has_handed_in: bool = False
    order: int = 0
    unsent: set[int] = field(default_factory=set)
    last: int | None = None
    rests_until_s: float = -math.inf

    def hand_in_again(self, fragment: int) -> None:
        """Ask once more for own work that has missed its round."""
        if fragment not in self.was_late_in and not self.order:
            self.was_late_in.add(fragment)
            self.to_hand_in.add(fragment)
            self.has_handed_in = False

    @property
    def own(self) -> list[int]:
        """The learner's own tokens in each fragment by now."""
        since = self.account.odometer - self.odometer if self.account else 0
        return [tokens + since for tokens in self.measured]

    @property
    def worth(self) -> int:
        """The tokens in the poorest fragment."""
        pairs = zip(self.bases, self.own, strict=True)
        return min((base.tokens + own for base, own in pairs), default=0)


@dataclass(slots=True)
class Member:
    """One learner in its current generation.

    States: joining, then training from its first finished step, paused and training again, at last
    finishing and gone; or lost. Rosters, run clock and quorum use `RunState.training`:
    learners in that state, and from their join on those restored from a cut.
    """

    learner: str
    generation: int
    session: str
    join: Join
    account: Account
    data_slot: int  # beyond the run's slots where it shares the data of another learner
    joined_s: float
    state: str = JOINING
    peer_address: str = ""
    # its steps
    step: int = 0
    clock_base: int | None = None  # schedule clock = clock_base + step; None before a first step
    offset: int = 0  # of the rounds against the clock, as its welcome said
    reported_s: float = 0.0
    stepped_s: float = 0.0
    first_step_s: float | None = None  # when the first step of this process began
    waiting: bool = False  # inside a boundary, under `wait: overlap`
    seconds_stepping: float = 0.0
    coalesced_most: int = 0  # steps in one report
    losses: tuple[float, ...] = ()
    logged: tuple[tuple[str, float], ...] = ()  # by its module, and not yet on the tape
    steps: StepTime = field(default_factory=StepTime)
    boundaries: deque[float] = field(default_factory=lambda: deque(maxlen=KEPT_STEPS))  # seconds
    # its link and how it contributes
    rtt_ms: float | None = None
    rho: deque[float] = field(default_factory=deque)  # pull to contribution, seconds
    lateness: Lateness = field(default_factory=Lateness)
    took_part: deque[bool] = field(default_factory=deque)  # in the rounds that asked it
    given_up: int = 0  # rounds in a row that did not wait for it any longer
    donated_until_s: float = -math.inf  # till then its uploads queued behind its optimizer's state
    last_error: str = ""
    stalled: str = ""  # why none of its work has been merged for long, if so
    # what it holds and gets
    versions: list[Version] = field(default_factory=list)  # applied; `offers.py` owns it
    on_tape: dict[int, Version] = field(default_factory=dict)  # newest apply on the tape
    outbox: FragmentOffers = field(default_factory=FragmentOffers)  # `downloads.py` owns it
    apart: Standing | None = None  # while it exchanges only whole models (`recovery/phases.py`)
    installed: int = 0  # the last order that it is known to have installed
    held_pull: set[int] = field(default_factory=set)  # `holding.py` owns these two
    withheld: set[int] = field(default_factory=set)
    room_upto: int = 0  # `wait: overlap`: it may send unasked up to this round
    places: dict[int, bool] = field(default_factory=dict)  # kept for these; whether for values
    first_round: int = 0  # the first that may have this generation in its roster
    reload: bool = False  # is told to take Θ as it is
    is_after_end: bool = False  # it was restarted after it had finished, and so trains nothing
    data_position: int = 0  # where its data goes on, told at its join
    counts_at_once: bool = False  # as training from its join on: it goes on where it was
    start_step: int = 0  # from which it counts if it has no state of its own
    given_steps: int | None = None  # `max_steps` as it joined; its epochs may have replaced them
    first_batches: str = ""  # their digest, once it is known
    optimizer: str = ""  # its inner one, once it has been described
    welcome: dict[str, Any] = field(default_factory=dict)  # fields that plug-ins have added
    join_row: dict[str, Any] | None = None  # for the tape, once all of it is known
    join_row_waits: bool = False  # where its state comes from is decided later
    # its end
    finals: dict[int, Final] = field(default_factory=dict)
    handed_in_s: float = 0.0  # when it did its last step, or handed in one more fragment since
    has_waited: bool = False  # for room, half of `timeouts.flush` long
    finish_reason: str | None = None  # until the run's end has been told of it
    told_to_finish: str = ""  # and why
    released: bool = False
    stats_s: float = 0.0
    has_final_weights: bool = False  # when it was released
    lost_steps: int = 0  # as in `Released`
    bound: str = ""  # what ends its loop, as in `Join`
    pace: Pace = field(default_factory=Pace)
    # its healing
    reload_ordered: int = -1  # `reloads` of the last contribution for which it had to reload
    reload_served: int = -1  # the same, once Θ was sent for that
    # its own first weights (`first_download.py`)
    owes_digests: bool = False
    own_digests: dict[int, str] = field(default_factory=dict)
    sent_whole: int = -1  # the last fragment that it got after its release (`last_download.py`)

    @property
    def live(self) -> bool:
        """Not gone and not lost."""
        return self.state in LIVE

    @property
    def must_reload(self) -> bool:
        """Whether the guard has refused its weights, and it has not asked for others yet."""
        return self.reload_served < self.reload_ordered

    def work(self, fragment: int) -> tuple[int, int]:
        """Return the steps and tokens that were unmerged at its join, plus all since."""
        join = self.join
        steps, tokens = join.pending[fragment] if fragment < len(join.pending) else (0, 0)
        return steps + self.step - join.step, tokens + self.account.odometer - join.odometer

    def unmerged_steps(self, fragment: int) -> int:
        """Return how many of those steps came after its last merged contribution."""
        steps, tokens = self.work(fragment)
        unmerged = self.account.odometer - self.account.ends[fragment]
        return min(steps, steps * unmerged // max(1, tokens))

    @property
    def is_returning(self) -> bool:
        """Whether it has come back with its own weights, and still holds some fragment of them, or
        unmerged work from before its return."""
        join = self.join
        since_join = self.account.odometer - join.odometer
        return join.continues and any(
            held == brought or self.account.pending(fragment) > since_join
            for fragment, (held, brought) in enumerate(
                zip(self.versions, join.versions, strict=False)
            )
        )

    @property
    def has_handed_in(self) -> bool:
        """Whether it has finished, and nothing that it could still hand in is outstanding."""
        return bool(self.finals) and all(final.done for final in self.finals.values())

    @property
    def waits_for_room(self) -> bool:
        """Whether it has finished, and is not asked for all of its last work yet."""
        return not self.released and any(final.waits for final in self.finals.values())

    @property
    def clock(self) -> int | None:
        """The schedule clock, in inner steps; None before the first finished step."""
        return None if self.clock_base is None else self.clock_base + self.step

    @property
    def own_steps(self) -> int:
        """Steps of its schedule that the learner itself counts as done."""
        if self.pace.lead is not None and self.bound:
            return self.pace.position
        has_begun = self.join.step or self.join.generation
        return self.step + (self.join.start_step if has_begun else self.start_step)

    @property
    def rtt_s(self) -> float:
        """The round-trip time; 0 before it is known."""
        return (self.rtt_ms or 0.0) / 1000.0

    @property
    def rho_s(self) -> float | None:
        """Lowest recent time from a pull to its contribution, without the wait for a boundary."""
        return min(self.rho, default=None)

    @property
    def is_left_out(self) -> bool:
        """Whether all recent rounds that asked it have closed without it."""
        return bool(self.took_part) and not any(self.took_part)

    @property
    def transfer_s(self) -> float:
        """Time that one fragment occupies the uplink: what `rho_s` has beyond the round trip."""
        if self.rho_s is None:
            return 0.0
        return max(0.0, self.rho_s - self.rtt_s)


@dataclass(slots=True)
class RunClock:
    """The run's clock in inner steps: that of the slowest among as many of the fastest training
    learners as make a quorum. It never falls. Where learners pause in turns, it gets ahead of
    all of them."""

    quorum: int
    value: int = 0
    furthest: int = 0  # the most steps that a learner has really done

    def start_step(self, training: Iterable[Member]) -> int:
        """Where the schedule of a newcomer begins: at the clock, but not ahead of everybody, nor
        behind a quorum that has trained on through an outage."""
        fastest = sorted((member.own_steps for member in training), reverse=True)[: self.quorum]
        return max(min(self.value, self.furthest), min(fastest, default=0))

    def count_outage(self, member: Member, steps: int) -> None:
        """Count the steps that a learner has made while nobody could reach the syncer. The next
        merge of each fragment then spans that time, and takes all of their work."""
        self.value += steps
        if member.clock_base is not None:
            member.clock_base += steps

    def update(self, training: Iterable[Member]) -> int:
        """Look at the learners. Those far behind are raised, so that they do not hold it back once
        the others have left; with nobody training it stands still."""
        members = [member for member in training if member.clock_base is not None]
        clocks = sorted((member.clock or 0 for member in members), reverse=True)
        if clocks:
            self.value = max(self.value, clocks[min(self.quorum, len(clocks)) - 1])
        for member in members:
            behind = self.value - CLOCK_SLACK - (member.clock or 0)
            if behind > 0:
                member.clock_base = (member.clock_base or 0) + behind
        return self.value


def median_step(members: Iterable[Member]) -> float | None:
    """Median over the learners of their step seconds."""
    values = [member.steps.value for member in members if member.steps.value is not None]
    return median(values) if values else None


def median_rho(members: Iterable[Member]) -> float | None:
    """Median over the learners of `rho_s`."""
    values = [member.rho_s for member in members if member.rho_s is not None]
    return median(values) if values else None
