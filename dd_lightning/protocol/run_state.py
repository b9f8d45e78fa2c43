"""What the syncer knows of a run: its learners, rounds, versions and accounts.

Nothing is decided here. Admission, rounds and the end of a run share this state, write it into a
checkpoint through `state()`, and say what is to be done by appending to `actions`.
Each subject has a part of its own, in `run_parts.py` or beside the code that decides on it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Mapping
from dataclasses import asdict, dataclass, field
from operator import attrgetter
from typing import Any, TypeVar

from msgspec import structs

from dd_lightning.errors import SettingError
from dd_lightning.protocol.accounts import (
    Account,
    DataPositions,
    element_weighted,
)
from dd_lightning.protocol.actions import Action, Record, Send, Warn
from dd_lightning.protocol.bandwidth.links import Links
from dd_lightning.protocol.clock.sizes import Sizes
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.dealer import Dealer
from dd_lightning.protocol.layout import Layout, first_transfer_s, whole_state_s
from dd_lightning.protocol.learner_core import NOTHING_HELD
from dd_lightning.protocol.lineage import Lineage
from dd_lightning.protocol.members import (
    FINISHING,
    JOINING,
    PAUSED,
    TRAINING,
    Member,
    RunClock,
)
from dd_lightning.protocol.messages import (
    ApplyDone,
    Contents,
    Contribution,
    Join,
    Message,
    RoundKey,
    Version,
)
from dd_lightning.protocol.model.meaning import Meaning
from dd_lightning.protocol.pacing import Pacer
from dd_lightning.protocol.recovery.shortfalls import Shortfalls
from dd_lightning.protocol.run_parts import (
    Arrivals,
    Exits,
    FirstWeights,
    Fragments,
    History,
    Notices,
    RecoveryState,
    Tokens,
)
from dd_lightning.protocol.safeguards.health import Health
from dd_lightning.protocol.safeguards.learner_settings import LearnerSettings
from dd_lightning.protocol.safeguards.loss_watch import LossWatch
from dd_lightning.protocol.sites.attendance import Attendance
from dd_lightning.version import __version__

MINUTE_S = 60.0
Table = TypeVar("Table", bound=dict[str, Any])

# --------------------------------------------------------------------- rounds


@dataclass(slots=True)
class SentPull:
    """A member of a roster that was asked and has not contributed."""

    generation: int
    first_s: float
    sent_s: float
    back_by_s: float = math.inf  # its upload was cut: so long it may come back for the rest
    is_deferred: bool = False  # the pull leaves at `first_s` (`head_start.py`)
    placed_s: float = 0.0  # when the pull left after a wait for room, or after a lost answer
    # when the pull was last repeated: the member's latest step, and when word of that step came
    repeated_after: tuple[int, float] = (0, -math.inf)


@dataclass(slots=True)
class Round:
    """One scheduled merge of one fragment."""

    epoch: int
    number: int
    fragment: int
    opened_s: float
    quorum: int  # contributions after which the grace window begins
    reanchor: bool = False  # see `Merge`
    last: bool = False  # merges what finished learners handed in
    degrade: bool = True  # `on_lost_quorum: degrade`
    roster: tuple[str, ...] = ()  # the learners asked when it opened
    awaiting: set[str] = field(default_factory=set)  # learners that are to come back first
    unanswered: dict[str, SentPull] = field(default_factory=dict)  # asked, still to contribute
    promised: dict[str, bool] = field(default_factory=dict)  # who has a place; whether for values
    # (learner, generation) of those who sent a difference whose base is not kept
    needs_values: set[tuple[str, int]] = field(default_factory=set)
    contributions: dict[str, Contribution] = field(default_factory=dict)  # by learner
    finals: dict[str, Contribution] = field(default_factory=dict)  # handed in; count for no quorum
    quorum_s: float | None = None
    grace_s: float | None = None
    closed_s: float | None = None
    grace_from_s: float | None = None  # no grace window begins before the head start is over
    void: list[str] = field(default_factory=list)  # whose early contribution it cannot take
    bits: dict[str, int] = field(default_factory=dict)  # each `Pull.bits` above 0
    clock: int = 0  # the run's, when it opened
    struck: dict[str, SentPull] = field(default_factory=dict)  # sent, but no longer waited for
    first_of_pass: int = 0  # the number of its pass's first round
    commits: Contents | None = None  # what its version contains, if it is of a pass
    others_by_s: float | None = None  # until then, uploads in `bits` make no quorum by themselves
    small: frozenset[str] = frozenset()  # learners that make no quorum while a larger one is asked

    @property
    def key(self) -> RoundKey:
        """(epoch, number)."""
        return (self.epoch, self.number)

    @property
    def received(self) -> int:
        """Contributions, finals included."""
        return len(self.contributions) + len(self.finals)

    @property
    def complete(self) -> bool:
        """Nobody is still to answer or to come back, and there is something to merge."""
        return not self.unanswered and not self.awaiting and self.received > 0

    @property
    def empty(self) -> bool:
        """Nobody is still to answer, and nothing has come."""
        return not self.unanswered and not self.awaiting and self.received == 0

    @property
    def unreachable(self) -> bool:
        """Under `on_lost_quorum: wait`: too few are left for the quorum."""
        possible = len(self.unanswered) + len(self.awaiting) + len(self.contributions)
        return not self.degrade and not self.last and possible < self.quorum

    @property
    def has_quorum(self) -> bool:
        """Whether as many as the quorum have contributed, or all who can."""
        if self.awaiting:
            return False
        early = frozenset(() if self.others_by_s is None else self.bits)
        waits = self.grace_from_s is not None
        groups = (early, self.small, early | self.small)
        waits = waits or any(map(self._waits_beyond, groups))
        return self.complete or (not waits and len(self.contributions) >= self.quorum)

    def _waits_beyond(self, learners: frozenset[str]) -> bool:
        """Whether only these learners have contributed, and another one is still asked."""
        return self.contributions.keys() <= learners and not self.unanswered.keys() <= learners

    @property
    def lacking_room(self) -> list[str]:
        """The learners whose pull is due, but whose answer has no place yet."""
        due = (learner for learner, asked in self.unanswered.items() if not asked.is_deferred)
        return [learner for learner in due if learner not in self.promised]

    @property
    def deadline(self) -> float | None:
        """When the grace window ends; None before the quorum."""
        if self.quorum_s is None or self.grace_s is None:
            return None
        return self.quorum_s + self.grace_s

    def holds(self, learner: str, generation: int) -> bool:
        """Whether it has a contribution of that generation of the learner."""
        found = (self.contributions.get(learner), self.finals.get(learner))
        return any(one is not None and one.header.generation == generation for one in found)

    def involves(self, learner: str) -> bool:
        """Whether that learner is still asked or has contributed."""
        return learner in self.unanswered or learner in self.contributions or learner in self.finals

    def was_asked(self, learner: str) -> bool:
        """Whether it was ever asked in this round, or has contributed."""
        return learner in self.roster or learner in self.void or self.involves(learner)

    def ordered(self) -> tuple[Contribution, ...]:
        """By learner, whatever the order of arrival: sums are then the same to the last bit."""
        held = [*self.contributions.values(), *self.finals.values()]
        return tuple(sorted(held, key=lambda one: (one.learner, one.header.generation)))


@dataclass(slots=True)
class RoundBook:
    """Which rounds are open, which number comes next, and when.

    Round r merges fragment (r − 1) mod P. It is due when clock · P ≥ r · H + offset.
    """

    fragments: int  # P
    sync_every: int  # H
    next_round: int = 1
    offset: int = 0
    open: dict[int, Round] = field(default_factory=dict)  # by fragment
    merging: dict[RoundKey, Round] = field(default_factory=dict)  # closed, merge under way
    # contributions for rounds that are still to open: unasked ones by round, finals by fragment
    early: dict[int, dict[str, Contribution]] = field(default_factory=dict)
    final_inbox: dict[int, dict[str, Contribution]] = field(default_factory=dict)

    def fragment_of(self, number: int) -> int:
        """The fragment that a round merges."""
        return (number - 1) % self.fragments

    def next_number_of(self, fragment: int) -> int:
        """The next round to come that merges `fragment`."""
        return self.next_round + (fragment - self.fragment_of(self.next_round)) % self.fragments

    def due(self, clock: int) -> bool:
        """Whether the next round's time has come."""
        return clock * self.fragments >= self.next_round * self.sync_every + self.offset

    def skip_lag(self, clock: int, usual: int = 0) -> None:
        """Over H steps more behind than `usual`, as after an outage: go on from now, no burst."""
        lag = clock * self.fragments - (self.next_round * self.sync_every + self.offset)
        if lag > (self.sync_every + usual) * self.fragments:
            self.offset += lag

    def hasten(self, stretch: float) -> None:
        """Let the next round be due after that share of the usual steps, if it is below 1."""
        self.offset -= int(self.sync_every * max(0.0, 1 - stretch))

    def busy(self, fragment: int) -> bool:
        """Whether a round of this fragment is open or being merged."""
        return bool(self.of(fragment))

    @property
    def in_flight(self) -> int:
        """Rounds opened and not yet merged."""
        return len(self.open) + len(self.merging)

    def all(self) -> list[Round]:
        """Open rounds and those being merged."""
        return [*self.open.values(), *self.merging.values()]

    def of(self, fragment: int) -> list[Round]:
        """Those of one fragment."""
        return [round_ for round_ in self.all() if round_.fragment == fragment]

    def close(self, round_: Round, now: float) -> None:
        """It takes no more contributions and is being merged."""
        round_.closed_s = now
        del self.open[round_.fragment]
        self.merging[round_.key] = round_


# --------------------------------------------------------------------- refusals on the tape


@dataclass(slots=True)
class RefusedInMinute:
    """What was refused since `since_s` and is counted together."""

    since_s: float
    learner: str
    reason: str = ""  # the last
    rows: int = 0
    count: int = 0  # beyond those rows


class RefusalRows:
    """Keeps whoever repeats what is refused from filling the tape.

    Of each key `most` refusals a minute have a row of their own. The others are counted, and one
    row has their number, as the first of the next minute.
    """

    def __init__(self, run: RunState, most: int) -> None:
        self.run = run
        self.most = most
        self.minutes: dict[Hashable, RefusedInMinute] = {}

    def has_row(self, key: Hashable, learner: str, reason: str, now: float) -> bool:
        """One more was refused: whether it has a row of its own."""
        self.tick(now)
        minute = self.minutes.setdefault(key, RefusedInMinute(now, learner))
        minute.reason = reason
        if minute.rows < self.most:
            minute.rows += 1
            return True
        minute.count += 1
        return False

    def tick(self, now: float) -> None:
        """Write the numbers of minutes that are over, and forget who was quiet."""
        for key, minute in list(self.minutes.items()):
            if now < minute.since_s + MINUTE_S:
                continue
            if minute.count:
                self._write(minute)
                minute.since_s, minute.rows, minute.count = now, 1, 0
            else:
                del self.minutes[key]

    def close(self) -> None:
        """The run ends: write what is left."""
        for minute in self.minutes.values():
            if minute.count:
                self._write(minute)
        self.minutes.clear()

    def deadlines(self) -> list[float]:
        """When the next row is due."""
        return [minute.since_s + MINUTE_S for minute in self.minutes.values() if minute.count]

    def _write(self, minute: RefusedInMinute) -> None:
        self.run.write_row(
            "refused", reason=minute.reason, count=minute.count, learner=minute.learner
        )


# --------------------------------------------------------------------- plug-ins


class SyncerPlugin:
    """An optional feature of SyncerCore, such as consistent cuts. The core calls these hooks; here
    they do nothing.

    `handlers`: its own messages, each with a function of (member, message, payload, now).
    """

    run: RunState
    handlers: Mapping[type[Message], Callable[[Member, Any, Any, float], None]] = {}

    def attach(self, core: Any) -> None:
        """Take part in this core; its `run` is there."""
        self.run = core.run

    def resume(self, join: Join, now: float) -> Callable[[Member], None] | None:
        """A learner joins. If it continues its part of the cut that this run was restored from:
        a function that gives its Member back all that the cut has of it."""
        return None

    def admitted(self, member: Member) -> Mapping[str, Any]:
        """A learner was admitted: fields to add to its welcome."""
        return {}

    def joined(self, member: Member, now: float) -> None:
        """Its welcome is on its way."""

    def may_start(self) -> bool | None:
        """Whether rounds may start; None: not its business."""
        return None

    def holds_back(self, round_: Round) -> bool:
        """Whether a round may not close yet."""
        return False

    def postpones(self, cut: str) -> bool:
        """Whether losses reported with this cut id are booked later."""
        return False

    def after_event(self, now: float) -> None:
        """Something has happened, or time has passed."""

    def deadlines(self) -> list[float]:
        """When `after_event` is needed next."""
        return []

    def close(self) -> None:
        """The run is over."""


# --------------------------------------------------------------------- the run


@dataclass(frozen=True, slots=True)
class Start:
    """What the driver knows of this start of the syncer. Times are Unix time in ms; they order
    starts whose epochs cannot, as after a backup was restored."""

    began_ms: int = 0
    has_mirror: bool = False
    rebuilt_ms: int = 0  # when the run was rebuilt from its learners; 0: never
    weights_from: tuple[str, ...] = ()  # `Join.weights_from` of who may give version 0; (): any
    slots: Mapping[str, int] = field(default_factory=dict)  # in the event log, by learner
    first_ms: int = 0  # when the run's first start began


class RunState:
    """State of one run on the syncer, in one epoch (one start of the syncer)."""

    def __init__(
        self, config: SyncerConfig, run_id: str, epoch: int, start: Start | None = None
    ) -> None:
        self.config = config
        self.start = start or Start()
        self.run_id = run_id
        self.epoch = epoch
        self.plugins: list[SyncerPlugin] = []
        self.actions: deque[Action] = deque()  # what the driver is to do
        self.pacer = Pacer()
        self.learner_tables: list[dict[str, Any]] = []  # see `by_learner`
        # the global weights
        self.layout: Layout | None = None
        self.elements: tuple[int, ...] = ()  # of each fragment
        self.most_elements = 0  # of the largest, with its buffers and what is frozen
        self.versions: list[Version] = []
        self.merges = 0
        self.initialized = False
        self.first_weights = FirstWeights()
        self.fragments = Fragments()
        self.meaning = Meaning()
        # learners
        self.members: dict[str, Member] = {}  # current generation of each learner id
        self.arrivals = Arrivals(joins=self.by_learner({}))
        self.exits = Exits()
        self.links = Links(self)
        self.positions = DataPositions()
        self.dealer = Dealer(self)
        self.divides = True  # a script's epochs among the learners
        self.tokens = Tokens()
        self._total: tuple[int, float] | None = None  # tokens_merged after so many merges
        # rounds
        self.started = False  # rounds may open
        self.clock = RunClock(config.quorum)
        self.first_step = 0  # above 0 if the first weights are of a training that the run continues
        self.progress = 0  # steps of the schedule that the run has made (`progress.py`)
        self.step_s = 0.0  # of the learner that sets the pace
        self.steps_planned: int | None = None  # of the first learner, by which `auto` was decided
        self._prepare_rounds()
        # a restart
        self.history = History()
        self.lineage = Lineage(epoch, config.algorithm.sync_every, ())
        self.sizes, self.shortfalls = Sizes(self), Shortfalls(self)
        self.recovery = RecoveryState()
        # what operators see
        self.notices = Notices()
        self.attendance = Attendance(self)
        self.health, self.loss_watch = Health(self), LossWatch(self)
        self.learner_settings = LearnerSettings(self, self.loss_watch)

    def by_learner(self, table: Table) -> Table:
        """Register a table whose keys are learner ids, so that `forgetting.py` keeps it small."""
        self.learner_tables.append(table)
        return table

    def _prepare_rounds(self) -> None:
        algorithm = self.config.algorithm
        self.book = RoundBook(algorithm.fragments, algorithm.sync_every)
        self.grace = algorithm.grace_estimator()

    @property
    def max_steps(self) -> int | None:
        """The run's length in steps, from the settings or the learners; None if it is unknown."""
        lengths = [one.join.max_steps or 0 for one in self.members.values()]
        return self.config.max_steps or max(lengths, default=0) or None

    def decide(self, join: Join) -> None:
        """Choose the settings that are still open, for the run's first learner. Before the first
        layout, so no round has been."""
        self.steps_planned = join.max_steps
        self.config = self.config.for_join(join)
        self._prepare_rounds()

    # ------------------------------------------------------------------ say and record

    def say(self, session: str, message: Message) -> None:
        """Send a message without payload."""
        self.actions.append(Send(session, message))

    def write_row(self, event: str, **fields: Any) -> None:
        """Write a row of the tape."""
        self.actions.append(Record(event, fields))

    def record_join(self, member: Member, **decided: Any) -> None:
        """The row of a join, with the time of its arrival, once it is known where the learner's
        state came from. Once per generation."""
        if member.join_row is not None:
            row, member.join_row = member.join_row, None
            self.write_row("join", **row | decided)

    def record_apply(self, member: Member, generation: int, done: ApplyDone, **more: Any) -> None:
        """An apply, once; `generation`: of the learner when it was done."""
        step, fragment, version = done
        if version <= member.on_tape.get(fragment, NOTHING_HELD):
            return
        member.on_tape[fragment] = version
        self.write_row(
            "apply",
            learner=member.learner,
            generation=generation,
            step=step,
            epoch=version[0],
            fragment=fragment,
            version=list(version),
            **more,
        )

    def note(self, text: str) -> None:
        """Tell the operator something that is no reason to worry."""
        self.notices.note(text)
        self.write_row("note", text=text)

    def note_once(self, text: str) -> None:
        if text not in self.notices.notes:
            self.note(text)

    def warn_once(self, key: str, text: str) -> None:
        """Tell the operator, once per key."""
        if self.notices.warn(key, text):
            self.actions.append(Warn(text))
            self.write_row("warning", text=text)

    def withdraw(self, key: str) -> None:
        """Take a warning out of the status. If it holds again, only the status shows it."""
        self.notices.withdraw(key)

    def report_problem(self, key: str, text: str) -> None:
        """Warn once; the run is unwell until `end_problem`."""
        self.notices.problems.add(key)
        self.warn_once(key, text)

    def end_problem(self, key: str, text: str = "") -> None:
        """Take a problem or a warning out of the status, if it is there. `text` becomes a note."""
        self.notices.problems.discard(key)
        if self.notices.warned.pop(key, None) is not None and text:
            self.note(text)

    def book_loss(self, account: Account, fragment: int, tokens: int, cause: str) -> None:
        """An account has lost tokens: every loss is on the tape."""
        self.write_row(
            "lost",
            learner=account.learner,
            generation=account.generation,
            fragment=fragment,
            tokens=tokens,
            cause=cause,
        )

    # ------------------------------------------------------------------ who is there

    def in_state(self, *states: str) -> list[Member]:
        """Members in one of these states, by learner id."""
        found = [m for m in self.members.values() if m.state in states]
        return sorted(found, key=attrgetter("learner"))

    @property
    def training(self) -> list[Member]:
        """Members that rosters, run clock and quorum look at."""
        found = self.in_state(TRAINING, JOINING)
        return [m for m in found if m.state == TRAINING or m.counts_at_once]

    @property
    def live(self) -> list[Member]:
        """Members neither gone nor lost."""
        return self.in_state(TRAINING, JOINING, PAUSED, FINISHING)

    def expects_rejoin(self, now: float) -> bool:
        """Whether a lost learner may still come back."""
        return bool(self.exits.lost_at) and now < max(self.exits.lost_at.values()) + self.rejoin_s

    @property
    def is_cut_off(self) -> bool:
        """Whether nobody is here, and several were lost at the same time: then it is this side that
        could not be reached, and they train on."""
        lost = sorted(self.exits.lost_at.values())
        lease_s = self.config.timeouts.lease
        is_together = len(lost) > 1 and lost[-2] >= lost[-1] - lease_s
        if not is_together or self.live:
            return False
        # Machines that were replaced under new ids stay lost, while the run goes on without them.
        return all(member.reported_s <= lost[-1] + lease_s for member in self.members.values())

    @property
    def rejoin_s(self) -> float:
        """How long lost learners are expected back. Where the run would end unfinished without
        them, at least as long as they need to read a checkpoint."""
        timeouts = self.config.timeouts
        if self.is_cut_off:
            return max(timeouts.rejoin, timeouts.resume)
        if self.exits.is_at_its_end:  # they would only hear that it is over
            return min(timeouts.rejoin, timeouts.connect)
        if self.live or self.exits.is_plan_done:
            return timeouts.rejoin
        return max(timeouts.rejoin, self.whole_state_s)

    def quiet(self, now: float) -> bool:
        """Nobody trains, is paused or joining, and nobody is expected back."""
        return not self.in_state(TRAINING, PAUSED, JOINING) and not self.expects_rejoin(now)

    @property
    def handed_in(self) -> set[str]:
        """Learners that have done their last step and hold nothing that Θ lacks."""
        return {m.learner for m in self.in_state(FINISHING) if m.has_handed_in}

    def is_held_back(self, round_: Round) -> bool:
        """Whether a plug-in keeps the round from closing."""
        return any(plugin.holds_back(round_) for plugin in self.plugins)

    def is_postponed(self, cut: str) -> bool:
        """Whether losses that a learner reported with this cut id are booked later."""
        return any(plugin.postpones(cut) for plugin in self.plugins)

    # ------------------------------------------------------------------ tokens

    @property
    def has_met_budget(self) -> bool:
        """Whether all tokens that the run was given have been merged."""
        budget = self.config.budget_tokens
        return budget is not None and self.tokens_merged >= budget

    @property
    def is_done(self) -> bool:
        """Whether the run has reached its budget of tokens, or else its last step."""
        return self.has_met_budget if self.config.budget_tokens else self.exits.is_plan_done

    @property
    def tokens_merged(self) -> float:
        """The tokens in the global weights; fragments count by their number of elements.

        The learners' accounts cannot tell this: they lack the merges that a crash has undone, also
        where a recovery merge has brought that training back.
        """
        if not self.elements:
            return 0.0
        if self._total is not None and self._total[0] == self.merges:
            return self._total[1]  # asked at every message
        tokens = [self.lineage.contents(fragment).tokens for fragment in range(len(self.elements))]
        self._total = (self.merges, element_weighted(tokens, self.elements))
        return self._total[1]

    def ledger(self, learner: str) -> list[dict[str, int]]:
        """The learner's tokens by fragment, summed over its incarnations."""
        return self.tokens.ledger(learner, len(self.elements))

    def superseded(self, account: Account) -> bool:
        """Whether another process has joined under its id since: it never comes back."""
        return account.generation < self.arrivals.generations.get(account.learner, 0)

    def fold(self, account: Account) -> None:
        """Close the books of a process that another has followed: one sum a learner is kept."""
        self.tokens.fold(account)

    # ------------------------------------------------------------------ layout and checkpoint

    def set_layout(self, layout: Layout) -> None:
        """The layout stands for the whole run."""
        self.layout = layout
        self.elements, self.most_elements = layout.elements(), layout.most_elements
        if self.config.stands_for:  # a simulation: waits and records follow the large model
            self.most_elements = -(-self.config.stands_for // layout.num_fragments)
            self.elements = (self.most_elements,) * layout.num_fragments
        self.book.fragments = layout.num_fragments
        self.versions = [(self.epoch, 0)] * layout.num_fragments
        self.lineage = Lineage(self.epoch, self.config.algorithm.sync_every, self.versions)
        self.fragments.begin(layout.num_fragments, self.epoch)
        self.first_weights.missing = set(range(layout.num_fragments))
        self.write_row(
            "layout",
            fragments=[list(names) for names in layout.fragments],
            averaged=sorted(layout.averaged),
            elements=list(self.elements),
            fingerprint=layout.fingerprint,
        )
        # within these, somebody writes, reads or copies a whole state
        self._lengthen_timeouts(("donor", "flush", "resume"), self.whole_state_s)
        if self.config.algorithm.wait == "overlap":  # learners wait for an upload and a download
            both_ways_s = 2 * first_transfer_s(max(self.elements))
            self._lengthen_timeouts(("round", "flush", "finish"), both_ways_s)

    @property
    def whole_state_s(self) -> float:
        """How long a checkpoint of the whole model may take."""
        return whole_state_s(sum(self.elements))

    def _lengthen_timeouts(self, which: tuple[str, ...], least_s: float) -> None:
        timeouts = self.config.timeouts
        short = [name for name in which if getattr(timeouts, name) < least_s]
        if short:
            longer = dict.fromkeys(short, least_s)  # only the operator's `resume` bounds `queue`
            timeouts = structs.replace(timeouts, queue=timeouts.queue_s, **longer)
            self.config = structs.replace(self.config, timeouts=timeouts)
            names = ", ".join(f"timeouts.{name}" for name in short)
            self.note(f"raised to {least_s:.0f} s for a model of this size: {names}")

    def state(self) -> dict[str, Any]:
        """Plain values; with Θ and the outer optimizer they are the whole syncer."""
        return {
            "package_version": __version__,
            "epoch": self.epoch,
            "run_id": self.run_id,
            "config": self.config.to_dict(),
            "tensors": [
                [t.name, list(t.shape), t.kind, t.module]
                for t in (self.layout.tensors if self.layout else ())
            ],
            "fingerprint": self.layout.fingerprint if self.layout else "",
            "versions": [list(v) for v in self.versions],
            "next_round": self.book.next_round,
            "offset": self.book.offset,
            "clock": self.clock.value,
            "furthest": self.clock.furthest,
            "progress": self.progress,
            "first_step": self.first_step,
            "merges": self.merges,
            "training": len(self.live) - len(self.handed_in),  # who is to come back
            "meaning": asdict(self.meaning),
            "positions": self.positions.state(),
            "cursors": self.dealer.state(),
            "divides": self.divides,
            **self.fragments.state(),
            **self.arrivals.state(),
            **self.exits.state(self.handed_in),
            **self.tokens.state(),
            **self.history.state(),
            **self.lineage.state(),
            **self.shortfalls.state(),
            "attendance": self.attendance.state(),
            "sizes": self.sizes.state(),
            "stopped": all(member.released for member in self.live) and not self.exits.lost_at,
            "links": self.links.state(),
            "health": self.health.state(),
            "loss_watch": self.loss_watch.state(),
            "learner_settings": dict(self.learner_settings.known),
            "tokens_merged": self.tokens_merged,
        }

    def restore(self, state: dict[str, Any], layout: Layout) -> None:
        """Go on from a checkpoint in this epoch. Rounds that were open then are skipped. Lost: the
        merges after the checkpoint, where no learner holds them any more (`rollback`)."""
        if layout.fingerprint != state["fingerprint"]:
            raise SettingError(
                f"the checkpoint's layout is {state['fingerprint']}, the configuration gives "
                f"{layout.fingerprint}: resume with the fragments and fragmentation of the run"
            )
        self.set_layout(layout)
        self.initialized = True
        self.versions = [(self.epoch, n) for _, n in state["versions"]]
        self.book.next_round = state["next_round"]
        self.book.offset = state["offset"]
        self.clock.value = state["clock"]
        self.clock.furthest = state["furthest"]
        self.first_step = state["first_step"]
        self.progress = state["progress"]
        self.merges = state["merges"]
        self.meaning = Meaning(**state["meaning"])
        self.positions = DataPositions(state["positions"])
        self.dealer.restore(state["cursors"])
        self.divides = state["divides"]
        for part in (self.fragments, self.arrivals, self.exits, self.tokens):
            part.restore(state)
        made = [(epoch, number) for epoch, number in state["versions"]]
        self.lineage = Lineage(self.epoch, self.config.algorithm.sync_every, made)
        self.lineage.restore(state, self.progress)
        self.sizes.learn(state["sizes"])
        self.history.restore(state, self.epoch, max(map(self.lineage.contents, range(len(made)))))
        self.links.restore(state["links"])
        self.shortfalls.restore(state)
        self.health.restore(state["health"])
        self.loss_watch.restore(state["loss_watch"])
        self.learner_settings.known |= state["learner_settings"]
        # a rollback brings back older learners
        for table in (*self.fragments.contains, *self.learner_tables):
            for forgotten in table.keys() - self.arrivals.generations.keys():
                del table[forgotten]
        self.attendance.restore(state["attendance"])  # it also has those that never joined
