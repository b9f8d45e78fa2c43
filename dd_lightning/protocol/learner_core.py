"""The learner's core: what it holds of each fragment, what it contributes and applies, and when.

Owned by the training thread; knows no clock, socket, thread or Lightning. Messages go in
(`on_pull`, `on_fragment`, ...). At every step boundary `boundary()` first applies the fragments
that have arrived, then answers the pulls.

Tokens are counted so that none is merged twice or forgotten: `odometer` counts all tokens of this
process, a fragment's `tokens` those that no merge has yet. `dd_lightning/README.md` has the
rules.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import torch
from msgspec import structs
from torch import Tensor

from dd_lightning.algorithm.bundles import dtypes_of
from dd_lightning.protocol.bandwidth.link_plan import LATE_SHARE, PROMPT_SHARE, full_allowance
from dd_lightning.protocol.config import AUTO, AlgorithmConfig
from dd_lightning.protocol.lineage import OUTDATED
from dd_lightning.protocol.messages import (
    HELD,
    Applied,
    Contents,
    Contributed,
    Contribution,
    ContributionHeader,
    Fragment,
    Freeze,
    Installed,
    Nothing,
    Payload,
    Pull,
    RoundKey,
    Saved,
    SnapshotPart,
    Staged,
    Verdict,
    Version,
    Welcome,
)
from dd_lightning.protocol.recovery.whole_model import WholeModel
from dd_lightning.protocol.safeguards.guard import DEFERRED

NOTHING_HELD: Version = (-1, -1)
NO_ROUND: RoundKey = (-1, -1)

Tensors = Mapping[str, Tensor]
Outgoing = Contribution | Nothing | Applied | Installed
"""What a boundary hands out; generation 0 in its headers, the link fills in the current one."""


def is_rounded(payload: Payload) -> bool:
    """Whether a download holds the global weights rounded to 8 bits, as a joiner gets them."""
    return (payload.codec, payload.kind) == ("int8", "values")


class Values(Protocol):
    """The learner's tensors by fragment: its parameters, and the buffers that have changed."""

    def read(self, fragment: int) -> Tensors:
        """Copies in host memory that nobody else changes."""
        ...

    def own(self, fragment: int) -> Tensors:
        """What `read` copies, where the learner computes: to be used before the next `write`."""
        ...

    def near(self, tensors: Tensors) -> Tensors:
        """These tensors where the learner computes."""
        ...

    def kept(self, tensors: Tensors) -> Tensors:
        """What was computed there, in host memory."""
        ...

    def write(self, fragment: int, tensors: Tensors) -> None:
        """Copy `tensors` into place, cast to each tensor's own dtype."""
        ...

    def dtypes(self, names: Collection[str]) -> list[torch.dtype]:
        """Dtypes in which the learner holds these tensors."""
        ...


@dataclass(frozen=True, slots=True)
class JoinState:
    """What a (re)joining learner says that it holds. Immutable, so threads may share it."""

    step: int
    odometer: int
    versions: tuple[Version, ...]  # by fragment; empty: it holds nothing to build on
    pending: tuple[tuple[int, int], ...]  # (steps, tokens) that no merge has, by fragment
    data_position: int = 0  # micro-batches drawn, over all lives
    contents: tuple[Contents | None, ...] = ()  # of `versions`


# --------------------------------------------------------------------- one fragment


@dataclass(frozen=True, slots=True)
class PendingPull:
    """A pull that waits for a boundary."""

    pull: Pull
    arrived_s: float
    said: bool = False  # that an earlier contribution is on its way, see `_answer_pulls`


@dataclass(slots=True)
class FragmentState:
    """Counters and versions of one fragment. Its tensors are replaced, never changed in place."""

    version: Version = NOTHING_HELD
    steps: int = 0  # that no merge has, as far as we know
    tokens: int = 0
    last_sent: Contribution | None = None  # not known yet whether it was merged
    times: int = 0  # that it was sent since we were admitted
    lost: int = -1  # after so many times it had not arrived; -1: not known
    merged_round: RoundKey | None = None  # the round that merged it, until the next apply
    applied_round: RoundKey = NO_ROUND  # the round that made `version`
    closed: RoundKey = NO_ROUND  # rounds up to this one are closed, as far as we know
    base: Tensors | None = None  # to rebase: the global values that later work builds on
    anchor: Tensors | None = None  # Θ of `version` as this learner holds it, where it is kept
    owed: Tensors | None = None  # what rounding has left out of the differences that were merged
    arrived: tuple[Fragment, Tensors] | None = None
    pull: PendingPull | None = None
    awaited: tuple[RoundKey, int] | None = None  # wait=overlap: a round, our step at its snapshot
    reload: bool = False  # the next fragment replaces everything, whatever the apply mode
    has_kept: bool = False  # its last apply was told to keep its work: it uploads only that work
    is_rounded: bool = False  # `version` came in 8 bits
    contents: Contents | None = None  # of `version`

    @property
    def has_work(self) -> bool:
        """Whether there is something to contribute."""
        return self.steps > 0 and self.tokens > 0

    def lacks_result(self, epoch: int) -> bool:
        """Whether Θ with our last merged work is still to come, from a syncer of this epoch."""
        merged = self.merged_round
        return merged is not None and merged[0] == epoch and merged > self.applied_round

    def settle(self, merged_upto: RoundKey | None, step: int, odometer: int) -> None:
        """Count off what was merged, if `merged_upto` names the round of our last contribution."""
        if merged_upto is None:
            return
        self.closed = max(self.closed, merged_upto)
        if self.last_sent is None or self.last_sent.header.key != merged_upto:
            return
        merged = self.last_sent
        # what came after it is left; an apply in between may have left even less
        self.tokens = min(self.tokens, odometer - merged.header.odometer)
        self.steps = min(self.steps, step - merged.header.step)
        self.base = merged.reference
        if held := self.contents:  # our weights keep that work, whatever becomes of the merge
            work = merged.work
            self.contents = Contents(held.tokens + work.tokens, held.step + work.steps)
        if merged.anchor is not None:  # else it went as values, and what is owed still is
            self.owed = merged.left_out
        self.last_sent, self.merged_round = None, merged_upto

    @property
    def is_lost(self) -> bool:
        """Whether the syncer lacks our last contribution, and none is on its way."""
        return self.lost >= self.times

    @property
    def held_back(self) -> RoundKey | None:
        """The round of our last contribution, if that has never left and may still count."""
        last = self.last_sent
        has_stayed = last is not None and self.times == self.lost == 0
        return last.header.key if last and has_stayed and last.header.key > self.closed else None

    def pull_is_void(self, pull: Pull) -> bool:
        """Its round is closed, or its base is overtaken by a newer apply."""
        return self.closed >= pull.key or (pull.base != HELD and self.version > pull.base)

    def is_ahead_of(self, pull: Pull) -> bool:
        """Whether we could answer it, but for a contribution to a later round."""
        last = self.last_sent
        return last is not None and last.header.key > pull.key and not self.pull_is_void(pull)

    def may_yet_be_merged(self, before: RoundKey) -> bool:
        """Whether our last contribution went to an earlier round of this epoch that may be open."""
        if self.last_sent is None or self.last_sent.header.epoch != before[0]:
            return False
        return self.closed < self.last_sent.header.key < before


# --------------------------------------------------------------------- own schedule


@dataclass(slots=True)
class OwnSchedule:
    """`wait: overlap`: the learner contributes at its own step of each round, without being asked.

    Its clock counts its steps from the run's clock at its admission. `next_round` is the first
    round whose step is still to come. Of a large model a contribution leaves only when the syncer
    has room for it, and the learner waits for that.
    """

    num_fragments: int
    sync_every: int
    round_timeout_s: float
    clock_base: int = 0
    offset: int = 0
    next_round: int | None = None  # None: not admitted yet
    wait_began_s: float | None = None
    patient: bool = True  # False once a wait has run into its bound, until something arrives
    room_upto: float = math.inf  # the last round that the syncer has room for

    def attach(self, welcome: Welcome, step: int) -> None:
        """Admitted: our clock goes on from the run's."""
        self.clock_base, self.offset = welcome.clock - step, welcome.offset
        self.next_round, self.patient = welcome.next_round, True
        self.room_upto = 0 if welcome.waits_for_room else math.inf

    def allow(self, number: int) -> None:
        """The syncer has room for all rounds up to that one."""
        self.room_upto = max(self.room_upto, number)

    def due_rounds(self, step: int) -> Iterator[int]:
        """The rounds whose step has come, each once, in order."""
        while self.next_round is not None:
            reached = (step + self.clock_base) * self.num_fragments
            if reached < self.next_round * self.sync_every + self.offset:
                return
            self.next_round += 1
            yield self.next_round - 1

    def is_to_come(self, number: int) -> bool:
        """Whether our step of that round is still to come."""
        return self.next_round is not None and number >= self.next_round

    def keep_waiting(self, now: float) -> bool:
        """Begin or go on with a wait; False once it has lasted `round_timeout_s`."""
        if self.wait_began_s is None:
            self.wait_began_s = now
        if self.patient and now - self.wait_began_s < self.round_timeout_s:
            return True
        self.patient, self.wait_began_s = False, None
        return False


# --------------------------------------------------------------------- the core


@dataclass(slots=True)
class LearnerCore:
    """Decides what this learner sends and applies at each step boundary.

    P is the number of fragments, H is `algorithm.sync_every`, Θ are the global weights.

    Args:
        deltas: the codec encodes differences, so the values they are taken from are kept.
        buffers: names of the tensors that are buffers.
        set_by_script: picks the tensors whose changes since a merged upload outlast an apply.
        step: inner steps done, over all processes that this learner's state was carried through.
    """

    values: Values
    num_fragments: int
    algorithm: AlgorithmConfig
    round_timeout_s: float = 60.0
    deltas: bool = False
    buffers: frozenset[str] = frozenset()
    set_by_script: Callable[[Collection[str]], Collection[str]] = lambda _: ()
    step: int = 0
    odometer: int = 0
    epoch: int = 0
    finishing: bool = False
    answers_early: bool = False  # wait=overlap: pulls before its own step of their round too
    mark: str = ""  # id of the last consistent cut that was recorded; goes with all that is sent
    came_last: dict[int, Tensors] = field(default_factory=dict)  # Θ that came after the last step
    pace: int = 1  # steps of the fastest learner in one of ours
    reloads: int = field(default=0, init=False)  # of all of Θ, so far
    rate_factor: float = field(default=1.0, init=False)  # set by the loop, for the guard
    fragments: list[FragmentState] = field(init=False)
    schedule: OwnSchedule = field(init=False)
    whole: WholeModel = field(default_factory=WholeModel, init=False)
    has_given_up: bool = field(default=False, init=False)  # the module has other weights by now

    def __post_init__(self) -> None:
        self.fragments = [FragmentState() for _ in range(self.num_fragments)]
        self.schedule = OwnSchedule(
            self.num_fragments, self.algorithm.sync_every, self.round_timeout_s
        )

    # ------------------------------------------------------------------ what happens

    def attach(self, welcome: Welcome) -> None:
        """Admitted, perhaps again."""
        self.pace = welcome.pace
        self.schedule.attach(welcome, self.step)
        for state, merged_upto in zip(self.fragments, welcome.merged_upto, strict=True):
            state.reload = False  # whoever promised it is gone; it is promised again if need be
            state.times, state.lost = 0, -1  # it may have arrived before the connection closed
            state.awaited = None  # its round may have closed meanwhile, and nobody would tell us
            state.settle(merged_upto, self.step, self.odometer)
        # After settling, so that what is owed does not depend on when we have heard of a merge.
        self._enter(welcome.epoch)

    def resume(self, saved: Saved) -> None:
        """Go on from the weights of a checkpoint, which the module holds."""
        self.odometer = saved.odometer
        for index, state in enumerate(self.fragments):
            state.version, state.contents = saved.versions[index], saved.contents[index]
            state.steps, state.tokens = saved.pending[index]

    def stepped(self, tokens: int) -> None:
        """An inner step was done, on so many tokens since the one before."""
        self.step += 1
        for state in self.fragments:
            state.steps += 1
        self.counted(tokens)

    def counted(self, tokens: int) -> None:
        """So many tokens were trained on."""
        self.odometer += tokens
        for state in self.fragments:
            state.tokens += tokens

    def on_fragment(self, message: Fragment, tensors: Tensors) -> None:
        """A fragment of Θ has arrived; only the newest version waits for the boundary."""
        if message.version[0] < self.epoch:
            return
        self._enter(message.version[0])
        state = self.fragments[message.fragment]
        if isinstance(message, Staged) and message.order != self.whole.installed:
            self.whole.stage(message, tensors)
            if self.whole.is_commit(message):  # later steps are measured from the snapshot
                state.anchor = None
            return
        if self.whole.stays_frozen_in(message.round):
            return
        state.closed = max(state.closed, message.round)
        if state.arrived is not None and message.version <= state.arrived[0].version:
            return
        if message.version > state.version or state.reload:
            state.arrived = (message, tensors)
        else:
            state.settle(message.merged_upto, self.step, self.odometer)

    def on_pull(self, pull: Pull, now: float) -> None:
        """The syncer asks for a contribution; of a repeated pull the first arrival counts."""
        if pull.epoch < self.epoch:
            return
        self._enter(pull.epoch)
        if self.whole.stays_frozen_in(pull.key):
            return
        self.pace = pull.pace
        state = self.fragments[pull.fragment]
        if state.last_sent is not None and state.last_sent.header.key == pull.key:
            state.lost = max(state.lost, pull.lost)
        before = state.pull
        if before is not None and pull.key < before.pull.key:
            return
        is_repeat = before is not None and pull.key == before.pull.key
        state.pull = PendingPull(pull, before.arrived_s if before and is_repeat else now)

    def on_freeze(self, freeze: Freeze, now: float) -> None:
        """The syncer asks for a snapshot of all fragments, or for the parts that it lacks."""
        if freeze.epoch >= self.epoch and not (self.reloading or self.has_given_up):
            self._enter(freeze.epoch)
            self.whole.ask(freeze, now)

    def on_closed(self, fragment: int, round_: RoundKey) -> None:
        """Rounds of that fragment up to `round_` take no more: there is nothing to wait for."""
        state = self.fragments[fragment]
        state.closed = max(state.closed, round_)
        if state.awaited is not None and state.awaited[0] <= round_:
            state.awaited = None

    def on_refused(self, fragment: int, round_: RoundKey) -> None:
        """Our contribution to that round was refused for its values: no merge will ever hold it."""
        state = self.fragments[fragment]
        if state.last_sent is not None and state.last_sent.header.key == round_:
            state.last_sent = None

    def on_verdict(self, verdict: Verdict) -> None:
        """The syncer has refused a contribution. An order to reload may come several times."""
        if verdict.reload and verdict.reloads >= self.reloads and not self.reloading:
            self.reload()
        elif verdict.reason in (DEFERRED, OUTDATED):
            self.on_refused(verdict.fragment, verdict.key)
            self.on_closed(verdict.fragment, verdict.key)

    def reload(self) -> None:
        """Replace all parameters by Θ, whatever the apply mode: what we hold is of no use any more.

        All fragments at one boundary: replaced one after the other, the first would be spoilt by
        the next step's gradients, which come through those still to be replaced. Nothing is
        contributed until then, and the steps in between are lost (`absent`).
        """
        self.whole.thaw()
        for state in self.fragments:
            state.reload, state.last_sent, state.awaited = True, None, None
            state.owed = None  # to a Θ that we have left

    def finish(self) -> None:
        """The last inner step is done; boundaries now contribute and apply without limits."""
        self.finishing = True
        for state in self.fragments:
            state.awaited = None

    def give_up(self) -> None:
        """After the last step: nothing more may be read from the module."""
        self.has_given_up = True
        for state in self.fragments:
            state.steps = state.tokens = 0

    # ------------------------------------------------------------------ what it says

    @property
    def loaded(self) -> bool:
        """Every fragment has been applied once."""
        return all(state.version != NOTHING_HELD for state in self.fragments)

    @property
    def reloading(self) -> bool:
        """Whether we wait for a whole Θ."""
        return any(state.reload for state in self.fragments)

    @property
    def reload_is_due(self) -> bool:
        """Whether that whole Θ has come: the next boundary applies it."""
        has_come = all(state.arrived or not state.reload for state in self.fragments)
        return self.reloading and (has_come or self._install_is_due)

    @property
    def _install_is_due(self) -> bool:
        return len(self.whole.staged) == self.num_fragments

    @property
    def has_something_due(self) -> bool:
        """Whether a boundary may read or change values although no message has come."""
        if self._install_is_due or self.whole.freeze is not None:
            return True
        return self.algorithm.wait == "overlap" or any(
            state.arrived is not None or state.pull is not None for state in self.fragments
        )

    @property
    def clock(self) -> int:
        """Our schedule clock: inner steps, counted from the run's clock at our admission."""
        return self.step + self.schedule.clock_base

    def join_state(self, data_position: int = 0) -> JoinState:
        """What a join says. While we wait for a whole Θ, nothing that could be built on."""
        keeps = self.loaded and not (self.reloading or self.has_given_up)
        return JoinState(
            self.step,
            self.odometer,
            tuple(state.version for state in self.fragments) if keeps else (),
            tuple((one.steps, one.tokens) for one in self.fragments),
            data_position,
            contents=tuple([state.contents for state in self.fragments]) if keeps else (),
        )

    def unwritten(self, index: int) -> Tensors:
        """Return the weights that we hold of a fragment, if they are not in the module."""
        state = self.fragments[index]
        return {} if state.has_work or state.merged_round else self.came_last.get(index, {})

    def state_dict(self) -> dict[str, Any]:
        """Plain values for the learner's checkpoint; another process goes on from `step` alone."""
        held = self.join_state()
        return {
            "step": held.step,
            "odometer": held.odometer,
            "epoch": self.epoch,
            "versions": [list(version) for version in held.versions],
            "pending": [list(pair) for pair in held.pending],
        }

    def must_wait(self, now: float) -> bool:
        """`wait: overlap`: whether a round that we contributed to `overlap` steps ago is still to
        be applied, or a contribution still waits for room, or a snapshot for its commit.
        Bounded by `round_timeout_s`."""
        overdue = [
            state
            for state in self.fragments
            if state.awaited is not None
            and (state.held_back or self.step - state.awaited[1] >= self.algorithm.overlap)
        ]
        if not overdue and not (self.whole.snapshot and self.algorithm.wait == "overlap"):
            self.schedule.wait_began_s = None
            return False
        if self.schedule.keep_waiting(now):
            return True
        for state in overdue:
            state.awaited = None
        return False

    def was_asked_before(self, time_s: float) -> bool:
        """Whether a pull that came before then is still unanswered."""
        return any(one.pull is not None and one.pull.arrived_s < time_s for one in self.fragments)

    @property
    def wait_deadline(self) -> float | None:
        """When the wait under way is given up; None: there is none."""
        began_s = self.schedule.wait_began_s
        return None if began_s is None else began_s + self.round_timeout_s

    # ------------------------------------------------------------------ boundary, in order

    def boundary(self, now: float, *, unlimited: bool = False) -> list[Outgoing]:
        """Apply what has arrived, then answer the pulls, oldest round first.

        At most 2⌈P/H⌉ of each per boundary, times `pace`. Rounds follow the fastest learner, and
        the 2 lets a slower one catch up.

        Args:
            unlimited: no step waits for the copies, as at the start of a validation.
        """
        if self._install_is_due:
            return self._install()
        if self.reloading:
            if not self.reload_is_due:
                return []
            self.reloads += 1
            return self._apply_arrived(None)
        if self.whole.freeze is not None or self.whole.snapshot:
            return self._answer_freeze(now)
        most = 2 * self.pace * -(-self.num_fragments // self.algorithm.sync_every)
        free = unlimited or self.finishing or not self.loaded
        out = self._apply_arrived(None if free or self.algorithm.wait == "overlap" else most)
        out += self._contribute_unasked()
        out += self._answer_pulls(now, None if free else most)
        out += self._send_what_has_room()
        return out

    def _answer_freeze(self, now: float) -> list[Outgoing]:
        """Take the snapshot that is asked for, and send its missing parts. Nothing else is
        exchanged until a whole model is installed, since the later steps are measured from it."""
        freeze = self.whole.freeze
        if freeze is not None and self.whole.frozen_by != freeze.order:
            waited_s = now - self.whole.asked_s
            self.whole.thaw()  # two snapshots are never in memory together
            if any(state.anchor is None for state in self.fragments):
                freeze = structs.replace(freeze, bits=0)
            parts = [self._frozen(index, freeze, waited_s) for index in range(self.num_fragments)]
            self.whole.keep(freeze, parts)
        return [] if freeze is None else [*self.whole.answer(freeze)]

    def _frozen(self, index: int, freeze: Freeze, waited_s: float) -> Contribution:
        state = self.fragments[index]
        state.settle(freeze.merged_upto[index], self.step, self.odometer)
        if came := self.unwritten(index):
            self.values.write(index, self.values.near(came))
        first = freeze.first_round  # round r is of fragment (r − 1) mod P
        key = (freeze.epoch, first + (index - first + 1) % self.num_fragments)
        made = self._contribution(index, key, waited_s, as_values=not freeze.bits, bits=freeze.bits)
        state.last_sent = state.arrived = state.pull = state.awaited = None
        header = SnapshotPart(**structs.asdict(made.header), contents=state.contents)
        return replace(made, header=header)

    def _install(self) -> list[Outgoing]:
        """Apply all staged fragments. If they are the commit of our snapshot, the steps since then
        stay on top of them. Otherwise they overwrite all of our work."""
        whole = self.whole
        keeps = whole.is_commit_of_snapshot
        self.reloads += self.reloading
        applied: list[Outgoing] = []
        for index, state in enumerate(self.fragments):
            state.arrived, state.pull, state.awaited = whole.staged[index], None, None
            state.last_sent = whole.snapshot[index] if keeps else None
            state.closed = max(state.closed, state.arrived[0].round)
            applied.append(self._apply(index, "rebase" if keeps else "overwrite"))
            state.owed = None  # to a line that has ended
        for _ in self.schedule.due_rounds(self.step):
            pass  # `wait: overlap`: the rounds of that time are over
        installed = Installed(
            generation=0,
            order=whole.end(),
            step=self.step,
            odometer=self.odometer,
            versions=tuple(state.version for state in self.fragments),
            contents=tuple(state.contents for state in self.fragments),
            kept_tokens=max(state.tokens for state in self.fragments),
        )
        return [installed, *applied]

    def _apply_arrived(self, limit: int | None) -> list[Outgoing]:
        ready = [
            (state.arrived[0].round, index)
            for index, state in enumerate(self.fragments)
            if state.arrived is not None and self._may_apply(state, state.arrived[0])
        ]
        return [self._apply(index) for _, index in sorted(ready)[:limit]]

    def _may_apply(self, state: FragmentState, message: Fragment) -> bool:
        last = state.last_sent
        if last is not None and last.header.final and message.merged_upto != last.header.key:
            return False  # it would overwrite our last work before that is merged
        if state.awaited is not None and message.round >= state.awaited[0]:
            return self.step - state.awaited[1] >= self.algorithm.overlap
        return True

    def _apply(self, index: int, mode: str = "") -> Applied:
        state = self.fragments[index]
        assert state.arrived is not None
        (message, arrived), state.arrived = state.arrived, None
        state.settle(message.merged_upto, self.step, self.odometer)
        tokens_before, settled, is_reload = state.tokens, state.merged_round, state.reload
        fresh = not self.loaded or state.reload
        is_ordinary = not (mode or fresh)
        keeps_buffers = not mode and self._keeps_buffers(state.version, message.version)
        mode, state.has_kept = mode or self._mode(state, message), message.keep
        state.is_rounded = is_rounded(message.payload)
        has_ours = settled == message.round and state.base is not None
        written = self.set_by_script(arrived) if is_ordinary and has_ours else ()
        self._write(index, state, arrived, "overwrite" if fresh else mode, keeps_buffers, written)
        state.version, state.merged_round, state.reload = message.version, None, False
        state.applied_round, state.contents = message.round, message.contents
        if state.last_sent is not None and state.last_sent.header.key <= message.round:
            state.last_sent = None  # its round closed without it
        if state.awaited is not None and state.awaited[0] <= message.round:
            state.awaited = None
        self.schedule.patient = True
        return Applied(
            generation=0,
            step=self.step,
            fragment=index,
            version=state.version,
            odometer=self.odometer,
            steps=state.steps,
            tokens=state.tokens,
            tokens_before=tokens_before,
            settled=settled,
            reload=is_reload,
            cut=self.mark,
        )

    def _keeps_buffers(self, held: Version, new: Version) -> bool:
        """Whether a rebase leaves our buffers as they are, as every second one does.

        Buffers cannot be rebased, since a sum of differences may leave their range. If we always
        took them, and merges came just before our next upload, they would never change. If we never
        did, the learners' would drift apart. After the last step, ours are the newest.
        """
        is_turn = new == (held[0], held[1] + 1) and new[1] % 2 == 1
        return is_turn or self.finishing

    def _write(
        self,
        index: int,
        state: FragmentState,
        came: Tensors,
        mode: str,
        keeps_buffers: bool = False,
        written: Collection[str] = (),
    ) -> None:
        """Put a fragment into the module by the apply mode, and count what is left of our own work.

        overwrite: Θ as it is. What we did since our snapshot is lost, except in `written`.
        rebase: Θ plus what we did since `base`. Nothing is lost.
        mix: α of our own values and 1 − α of Θ. The share of our work that is not kept is lost.
        """
        if self.finishing:
            self.came_last[index] = came
        values, arrived = self.values, self.values.near(came)
        if mode == "rebase":
            start = state.anchor if state.base is None else state.base
            assert start is not None  # kept since the first load
            base = values.near(start)
            last = state.last_sent
            if last is not None and last.reference:  # if it is merged, later work builds on it
                moved = rebased(values.near(last.reference), base, arrived, self.buffers)
                state.last_sent = replace(last, reference=values.kept(moved))
            own = values.own(index)
            kept = {name: own[name] for name in self.buffers & own.keys() if keeps_buffers}
            self._put(index, mode, {**rebased(own, base, arrived, self.buffers), **kept})
        elif mode == "mix":
            self._put(index, mode, mixed(values.own(index), arrived, self.algorithm.mix_alpha))
            state.tokens = int(self.algorithm.mix_alpha * state.tokens)
            # rounded up: a token that is kept was trained in some step; without tokens, no step
            state.steps = -int(-self.algorithm.mix_alpha * state.steps // 1) if state.tokens else 0
        else:
            kept = {}
            if written and state.base is not None:
                base = {name: state.base[name] for name in written if name in state.base}
                kept = rebased(values.own(index), values.near(base), arrived) if base else {}
            self._put(index, mode, kept or arrived)
            state.steps = state.tokens = 0
        if not self._keeps_base:
            state.base = None
            if mode != "rebase" and state.last_sent is not None:
                state.last_sent = replace(state.last_sent, reference=None)
        dtypes = values.dtypes(came)
        is_exact = dtypes == dtypes_of(came)
        if self.deltas and is_exact and not self._keeps_base:
            state.anchor = came  # in host memory already: no second copy, none from the device
        elif self._keeps_base or self.deltas:
            pairs = zip(came, dtypes, strict=True)
            as_held = values.kept({name: arrived[name].to(dtype) for name, dtype in pairs})
            state.base = as_held if self._keeps_base else None
            if mode == "overwrite" and state.base is not None and state.last_sent is not None:
                state.last_sent = replace(state.last_sent, reference=as_held)
            state.anchor = as_held if self.deltas else None

    def _mode(self, state: FragmentState, message: Fragment) -> str:
        """How to apply the version that has arrived.

        `auto` rebases the steps since our upload on a late merge of that upload. It overwrites the
        few steps before a prompt merge, which gives a lower loss. It also overwrites work that the
        merge went without: the others have made that progress, and ours would come on top of it.
        """
        algorithm, has_ours = self.algorithm, state.merged_round == message.round
        if (self._keeps_base or message.keep) and state.base is None and state.anchor is None:
            return "overwrite"  # in resumed weights, our work cannot be told from their version
        if self._keeps_base:
            return "rebase"
        if message.keep:
            is_prompt = state.steps <= PROMPT_SHARE * algorithm.sync_every
            return "overwrite" if has_ours and is_prompt else "rebase"
        is_late = state.steps > LATE_SHARE * algorithm.sync_every
        if algorithm.apply == AUTO:
            return "rebase" if has_ours and is_late and state.base else "overwrite"
        if message.coarse or state.version[1] < message.floor or state.is_rounded:
            return "overwrite"  # mixed in, stale or rounded values would be uploaded as work
        return algorithm.apply

    @property
    def _keeps_base(self) -> bool:
        """Whether Θ stays in memory as it came."""
        return self.algorithm.apply == "rebase"

    def _put(self, index: int, mode: str, tensors: Tensors) -> None:
        """After the last step the module stays as that step left it. An apply still writes to it
        if there is work left, which the next contribution is to bring on top of that."""
        builds_on_it = self.fragments[index].has_work and mode != "overwrite"
        if builds_on_it or not self.finishing:
            self.values.write(index, tensors)

    def _contribute_unasked(self) -> list[Outgoing]:
        """`wait: overlap`: contributions at our own step of each round."""
        out: list[Outgoing] = []
        if self.algorithm.wait != "overlap" or not self.loaded:
            return out
        for number in self.schedule.due_rounds(self.step):
            index = (number - 1) % self.num_fragments
            key, state = (self.epoch, number), self.fragments[index]
            if state.last_sent is not None:
                # For this round (we re-attached): it may have arrived. For an older one: only the
                # pull, which carries `merged_upto`, tells whether it was merged.
                if state.last_sent.header.key == key:
                    out.append(self._sent_before(state))
            elif state.closed < key and state.has_work:
                as_values = False
                if state.pull is not None and state.pull.pull.key == key:  # asked already
                    as_values, state.pull = state.pull.pull.values, None
                    self.schedule.allow(number)
                made = self._contribution(index, key, unasked=True, as_values=as_values)
                state.awaited = (key, self.step)
                if number <= self.schedule.room_upto:
                    out.append(made)
                else:
                    state.times = 0  # so a pull finds it lost, and gets it
        return out

    def _send_what_has_room(self) -> list[Outgoing]:
        """`wait: overlap`: contributions that have waited for room, oldest round first."""
        allowed = (self.epoch, self.schedule.room_upto)
        waiting = [(key, i) for i, state in enumerate(self.fragments) if (key := state.held_back)]
        return [
            self._sent_before(self.fragments[i]) for key, i in sorted(waiting) if key <= allowed
        ]

    def _answer_pulls(self, now: float, limit: int | None) -> list[Outgoing]:
        """Answers to the pulls that can be answered now; `limit` counts new copies.

        Usually that is a new contribution (the last case below). The others: the round is over, our
        contribution to it was sent before the pull came, or we have finished training and hand in
        what is left.
        """
        out: list[Outgoing] = []
        taken = 0
        waiting = [(s.pull.pull.key, i) for i, s in enumerate(self.fragments) if s.pull is not None]
        for key, index in sorted(waiting):
            state = self.fragments[index]
            pending = state.pull
            assert pending is not None
            pull = pending.pull
            state.settle(pull.merged_upto, self.step, self.odometer)
            if state.is_ahead_of(pull) and state.held_back:
                state.last_sent = state.awaited = None  # this round takes its work instead
            last = state.last_sent
            if state.pull_is_void(pull) or state.is_ahead_of(pull):
                state.pull = None
            elif last is not None and last.header.key == key:
                # One difference and never values beside it: we could not tell which was merged.
                refused = pull.values and pull.base != HELD and last.anchor is not None
                state.pull = None
                if state.is_lost and self.algorithm.wait == "overlap" and not self.finishing:
                    state.awaited = (key, last.header.step)  # after a new join: the round waits
                state.last_sent = self._as_asked(last, pull, refused or state.is_lost)
                out.append(self._sent_before(state, refused))
            elif pull.final and last is not None and state.may_yet_be_merged(key):
                # Our contribution to an earlier round is on its way, and a new one would take its
                # place. Wait until we hear what became of it.
                if state.is_lost or not pending.said:
                    state.pull = replace(pending, said=True)
                    out.append(self._sent_before(state))
            elif pull.final and not state.has_work:
                # It stays for the result, which a thin link may never bring.
                if pull.bits or not state.lacks_result(self.epoch):
                    state.pull = None
                    out.append(self._nothing(pull))
            elif self._can_answer(state, pull) and (limit is None or taken < limit):
                taken += 1
                state.pull = None
                if self.algorithm.wait == "overlap" and not self.finishing:
                    state.awaited = (key, self.step)
                out.append(
                    self._contribution(
                        index,
                        key,
                        now - pending.arrived_s,
                        final=pull.final,
                        as_values=pull.values,
                        bits=pull.bits,
                    )
                )
        return out

    def _can_answer(self, state: FragmentState, pull: Pull) -> bool:
        # A final contribution that came too late holds back every apply since: asked again, it is
        # handed in as it stands.
        handed_in = pull.final and state.last_sent is not None and state.last_sent.header.final
        base_applied = pull.base in (HELD, state.version) or handed_in
        comes_unasked = (
            self.algorithm.wait == "overlap"
            and not (self.finishing or self.answers_early)
            and self.schedule.is_to_come(pull.round)
        )
        return base_applied and state.has_work and not comes_unasked

    # ------------------------------------------------------------------ pieces

    def _nothing(self, pull: Pull) -> Nothing:
        return Nothing(
            generation=0,
            epoch=pull.epoch,
            round=pull.round,
            fragment=pull.fragment,
            odometer=self.odometer,
        )

    def _contribution(
        self,
        index: int,
        key: RoundKey,
        boundary_wait_s: float = 0.0,
        *,
        final: bool = False,
        unasked: bool = False,
        as_values: bool = False,
        bits: int = 0,
    ) -> Contribution:
        """A snapshot of the fragment, with what no merge has yet."""
        state = self.fragments[index]
        values = self.values.read(index)
        # The syncer keeps no values of earlier epochs that a difference could be taken from. What
        # it asks for in `bits`, it adds to its newest version.
        as_delta = self.deltas and not as_values and (bits > 0 or state.version[0] == self.epoch)
        as_delta = as_delta and state.anchor is not None  # resumed weights have none
        full_bits = full_allowance(self.algorithm.codec).bits
        bits = (bits or full_bits * state.has_kept) if as_delta else 0
        header = ContributionHeader(
            generation=0,
            epoch=key[0],
            round=key[1],
            fragment=index,
            step=self.step,
            steps=state.steps,
            tokens=state.tokens,
            odometer=self.odometer,
            base=state.version,
            boundary_wait_s=boundary_wait_s,
            final=final,
            unasked=unasked,
            reloads=self.reloads,
            rate_factor=self.rate_factor,
            bits=bits,
            cut=self.mark,
        )
        start = state.base if bits and state.base is not None else state.anchor
        anchor = start if as_delta else None
        state.last_sent = Contribution(header, values, anchor, reference=values, owed=state.owed)
        state.times, state.lost = 1, 0
        return state.last_sent

    @staticmethod
    def _as_asked(contribution: Contribution, pull: Pull, anew: bool) -> Contribution:
        """The same contribution, as it is asked for this time; `anew`: it is to be sent again."""
        header = contribution.header.marked_final() if pull.final else contribution.header
        anchor = None if pull.values and anew else contribution.anchor
        if anchor is None:
            header = structs.replace(header, bits=0)
        return replace(contribution, header=header, anchor=anchor)

    @staticmethod
    def _sent_before(state: FragmentState, refused: bool = False) -> Contribution:
        """Our last contribution once more, if it was lost, or `refused` as a difference; else only
        word of it, which the syncer reads after it."""
        last = state.last_sent
        assert last is not None and isinstance(last.header, ContributionHeader)
        if state.is_lost or refused:
            state.times += 1
            return last
        word = Contributed(
            generation=0,
            epoch=last.header.epoch,
            round=last.header.round,
            fragment=last.header.fragment,
            times=state.times,
        )
        return Contribution(word, {})

    def _enter(self, epoch: int) -> None:
        """In a higher epoch, whatever lower ones sent and is not dealt with yet is void. So is what
        rounding left out: the merge that it was left out of may be undone, and all of that work
        comes again."""
        if epoch <= self.epoch:
            return
        self.epoch, self.whole = epoch, WholeModel()
        for state in self.fragments:
            state.pull = state.awaited = state.owed = None
            if state.arrived is not None and state.arrived[0].version[0] < epoch:
                state.arrived = None


# --------------------------------------------------------------------- apply modes, on tensors


def rebased(
    own: Tensors, base: Tensors, arrived: Tensors, buffers: Collection[str] = ()
) -> Tensors:
    """Θ + (own − base): our own work since `base`, on top of what has arrived.

    Buffers (a difference of running statistics may leave their range) and tensors that `base`
    or `own` lacks are taken as they arrived.
    """
    found = dict(arrived)
    names = [name for name in found if name not in buffers and name in base and name in own]
    if not names:
        return found
    ours, starts = [own[name] for name in names], [base[name] for name in names]
    if all(tensor.dtype == torch.float32 for tensor in ours):
        moved = list(torch._foreach_sub(ours, starts))
    else:  # one by one, so that no widened copy of the whole fragment is in memory
        moved = [_widened(tensor) - start for tensor, start in zip(ours, starts, strict=True)]
    torch._foreach_add_(moved, [found[name] for name in names])
    return found | dict(zip(names, moved, strict=True))


def mixed(own: Tensors, arrived: Tensors, alpha: float) -> Tensors:
    """`alpha` (0 to 1) of our own values and the rest of what has arrived; all of it where we have
    none."""
    return {
        name: alpha * _widened(own[name]) + (1.0 - alpha) * _widened(new) if name in own else new
        for name, new in arrived.items()
    }


def _widened(tensor: Tensor) -> Tensor:
    """At least float32: differences of 16-bit values are not taken in 16 bits."""
    return tensor if tensor.dtype == torch.float64 else tensor.to(torch.float32)
