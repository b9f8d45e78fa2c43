"""A learner's dealings with the syncer, as its training thread sees them.

Several syncers look like one from here: only the channel knows of them (`transport/bundle.py`).
"""

from __future__ import annotations

import logging
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from dd_lightning.crash_points import reach
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.comm import Comm, Delivery
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.state.other_state import OtherState, Snapshot
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.clock.follower import Follower
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.cuts import record_cut, restore_cut
from dd_lightning.protocol.delivery.last_download import DownloadingLink, take_exact
from dd_lightning.protocol.donations import StateLink
from dd_lightning.protocol.learner_core import LearnerCore, Outgoing
from dd_lightning.protocol.messages import (
    RUN_STOPPED,
    WORK_LOST,
    Applied,
    Clock,
    ClockTaken,
    Closed,
    Contribution,
    ContributionHeader,
    CutOver,
    CutRecorded,
    CutTaken,
    Extra,
    FinishNow,
    Fragment,
    Freeze,
    Initial,
    Message,
    Pull,
    Released,
    RoomUpTo,
    RoundKey,
    Stay,
    TakeCut,
    Verdict,
    Version,
    Welcome,
)
from dd_lightning.protocol.safeguards.guard import DEFERRED
from dd_lightning.transport.payload import encode_values

log = logging.getLogger(__name__)

KEPT_CLOCKS = 16  # said again after each join: the tape may have missed them
NOT_RESTORED = (
    "its checkpoint has training that the model lacks, but the module does not hold that "
    "checkpoint's weights. To hand it in, load them too, on as many devices as have saved them"
)


class Attachment:
    """Owns the learner's core. The comm owns the link, which is reached by `comm.call` only.

    Args:
        states: the plug-in of the link for donated optimizer state.
        values: of the module.
        part: the part of a consistent cut that this process was restored from.
    """

    def __init__(
        self, comm: Comm, states: StateLink, values: ModelValues, part: Mapping[str, Any] | None
    ) -> None:
        self.comm, self.states, self.values = comm, states, values
        self.link = comm.link
        self.join = comm.link.first_join
        self.config = SyncerConfig()  # the run's, once admitted
        self.welcome: Welcome | None = None
        self.is_donated = False  # another learner's optimizer state is to come
        self.start_step = self.join.start_step  # its position in its schedule, less its steps
        self.max_steps = self.join.max_steps
        self.follower = Follower()
        self._new_clocks: list[Clock] = []  # since the last step
        self._taken: deque[ClockTaken] = deque(maxlen=KEPT_CLOCKS)
        self.has_final_weights = False  # the run has ended together
        self.finish_reason = ""  # told to finish, and why
        self.is_released = False
        self.lacking: dict[int, Version] = {}  # fragments that are downloaded after the release
        self.exact: dict[str, Tensor] = {}  # the tensors of those that have come
        self.rollbacks: int | None = None  # as the last welcome said
        self.stay_s = 0.0  # when it was last told that more of its last work will be asked for
        self.cuts = CutOrders(self.say)
        self._core: LearnerCore | None = None  # once admitted
        self._own: dict[int, Mapping[str, Tensor]] | None = None  # while Θ is in their place
        self._part = part
        self.saved_digest = ""  # of the weights that `Join.saved` speaks of
        self._has_resumed = False
        self._has_compared = False
        self.other_state: OtherState | None = None  # from the load on
        self._extra_sent: dict[int, tuple[RoundKey, Snapshot]] = {}  # by fragment
        self._extra_came: dict[int, tuple[Extra, ...]] = {}  # with fragments that are not applied

    @property
    def is_admitted(self) -> bool:
        """Whether there is a core."""
        return self._core is not None

    @property
    def core(self) -> LearnerCore:
        """There once admitted."""
        assert self._core is not None
        return self._core

    @property
    def has_weights(self) -> bool:
        """Whether any of the global weights have come."""
        return self.comm.traffic.counts["fragments"] > 0

    @property
    def version_gap(self) -> int:
        """Merges, over all fragments, that have come and are not applied."""
        return sum(
            max(0, state.arrived[0].version[1] - max(0, state.version[1]))
            for state in self.core.fragments
            if state.arrived is not None
        )

    # ------------------------------------------------------------------ what comes

    def welcomed(self, welcome: Welcome, config: SyncerConfig) -> None:
        """Admitted, perhaps again."""
        if self._core is None:
            self.welcome, self.config = welcome, config
            averaged = config.algorithm.averages
            self.values.place(welcome.fragments, welcome.frozen, welcome.buffers, averaged)
            self.comm.codec.warm_up()
            self._core = LearnerCore(
                self.values,
                len(welcome.fragments),
                config.algorithm,
                config.timeouts.round,
                deltas=self.comm.codec.sends_deltas,
                buffers=self.values.buffers,
                set_by_script=self.values.changed_by_script,
                step=self.join.step,
            )
            if welcome.position is not None:
                self.start_step = welcome.position - self.join.step
            elif self.join.step == 0:
                self.start_step = welcome.start_step
        for taken in self._taken:
            self.say(taken)
        self.is_donated = welcome.donated
        self.rollbacks = welcome.rollbacks
        part, self._part = self._part, None
        if part is not None and welcome.cut:
            restore_cut(self._core, part["ledger"], welcome, self.comm.codec.encode)
            self.start_step = part["start_step"]
        else:
            self._core.attach(welcome)
            if part is not None:
                warnings.warn(
                    f"this is the learner's part of distributed checkpoint {part['id']}, but the "
                    "run was not restored from that: it joins as from any checkpoint, and takes "
                    "the global weights. To restore the whole, start the syncer with "
                    f"--resume --cut {part['id']}.",
                    stacklevel=2,
                )
        if welcome.reload:
            tell("this learner reloads the global weights, and resets its optimizer")
            self._core.reload()

    def next(self, timeout_s: float) -> Delivery | None:
        """Return the next message. The end of the connection is no error after the release."""
        try:
            return self.comm.next(timeout_s)
        except CannotTakePart:
            if isinstance(self.link, DownloadingLink) and self.link.is_released:
                return self.comm.inbox.take()
            raise

    def take(self, delivery: Delivery) -> bool:
        """A message about fragments, a cut or the end; False: of another kind."""
        message, core = delivery.message, self.core
        if take_exact(self.lacking, message):
            self.exact |= delivery.payload
        elif isinstance(message, Fragment):
            core.on_fragment(message, delivery.payload)
            self._extra_came[message.fragment] = message.payload.extra
        elif isinstance(message, Pull):
            core.on_pull(message, delivery.arrived_s)
        elif isinstance(message, Freeze):
            core.on_freeze(message, delivery.arrived_s)
        elif isinstance(message, Closed):
            core.on_closed(message.fragment, message.round)
        elif isinstance(message, RoomUpTo):
            core.schedule.allow(message.round)
        elif isinstance(message, Verdict):
            self._refused(message)
        elif isinstance(message, TakeCut | CutOver):
            self.cuts.heard(message)
        elif isinstance(message, Clock):
            self._new_clocks += [message] if self.follower.take(message) else []
        elif isinstance(message, FinishNow):
            self.finish_reason = message.reason or "told to finish"
        elif isinstance(message, Stay):
            self.stay_s = delivery.arrived_s
        elif isinstance(message, Released):
            self.is_released, self.has_final_weights = True, message.together
            if isinstance(self.link, DownloadingLink):
                self.lacking = self.lacking or dict(enumerate(message.lacks))
            if message.stopped:
                log.warning("%s (%s)", RUN_STOPPED, self.finish_reason or "no reason is known")
            if message.lost_steps:
                log.warning("%s: about %d steps came too late", WORK_LOST, message.lost_steps)
            reach("learner.released")
        else:
            return False
        return True

    def shift_after(self, step: int) -> int:
        """Return `start_step` as it is once that step, the next one, is counted."""
        before = step - 1 + self.start_step
        return self.follower.position(step, before, self.max_steps) - step

    def follow_clock(self) -> None:
        """After a step: move the schedule's position to where the run is."""
        self.start_step, self.follower.may_go_back = self.shift_after(self.core.step), False
        for clock in self._new_clocks:
            self._taken.append(ClockTaken(generation=0, step=self.core.step, clock=clock))
            self.say(self._taken[-1])
        self._new_clocks.clear()

    @property
    def followed_clock(self) -> tuple[int, int] | None:
        """Epoch and number of the clock that the position comes from."""
        return (self._taken[-1].clock.epoch, self._taken[-1].clock.number) if self._taken else None

    def take_final_weights(self) -> None:
        """Write what has come since the last step into the module."""
        for fragment, tensors in self.core.came_last.items():
            self.values.write(fragment, self.values.near(tensors))

    def _refused(self, verdict: Verdict) -> None:
        if not self.core.reloading and verdict.reason != DEFERRED:  # deferred work is sent again
            text = "round %d: the contribution of fragment %d was refused: %s"
            text += ". This learner reloads the global weights" * verdict.reload
            log.warning(text, verdict.round, verdict.fragment, verdict.reason)
        self.core.on_verdict(verdict)

    # ------------------------------------------------------------------ what goes

    def say(self, message: Message) -> None:
        self.comm.call(self.link.say, message)

    @property
    def has_trained_weights(self) -> bool:
        """Whether the module holds the weights of which the core speaks."""
        return self.is_admitted and self._own is None and bool(self.core.join_state().versions)

    def resume_saved_weights(self) -> None:
        """Go on from the checkpoint's weights, once, if the syncer has asked for that."""
        if self._has_resumed or not (self.welcome and self.welcome.resumes and self.join.saved):
            return
        self._has_resumed = True
        if self.values.sample_digest() == self.saved_digest:
            tell("its checkpoint has training that the model lacks, and it hands that in")
            self.core.resume(self.join.saved)
            return
        log.warning("%s", NOT_RESTORED)
        self.core.odometer = self.join.saved.odometer
        self.core.reload()
        self.comm.call(self.link.withdraw_weights, self.comm.now())

    def compare_first_weights(self) -> None:
        """Report the checksums of the module's fragments, once, if the syncer has asked."""
        if self._has_compared or not (self.welcome and self.welcome.compare) or self.has_weights:
            return
        self._has_compared, digests = True, []
        for fragment in range(self.core.num_fragments):
            own = self.comm.own[fragment] = self.values.read_whole(fragment)
            digests.append(encode_values(own).payload.digest)
        self.comm.call(self.link.report_digests, digests, self.comm.now())

    def send_initial(self, fragments: Iterable[int]) -> None:
        """Hand in version 0 of these fragments."""
        self.compare_first_weights()
        for fragment in fragments:
            header = Initial(generation=0, fragment=fragment)
            is_copied = self._has_compared and not self.core.loaded
            copied = self.comm.own.get(fragment) if is_copied else None
            initial = Contribution(header, copied or self.values.read_whole(fragment))
            if self.other_state is not None:
                initial = replace(initial, extra=self.other_state.first_records(fragment))
            self.comm.call(self.link.contribute, initial)

    def hand_over(self, out: Sequence[Outgoing]) -> None:
        """Send what a boundary has made."""
        for item in out:
            if isinstance(item, Contribution):
                reach("learner.snapshot_taken")
                self.comm.call(self.link.contribute, self._with_extra(item))
                continue
            if isinstance(item, Applied):
                extra = self._extra_came.pop(item.fragment, ())
                if extra and self.other_state is not None:
                    self.other_state.apply(extra, self.core.finishing)
                reach("learner.applied")
            self.say(item)

    def _with_extra(self, contribution: Contribution) -> Contribution:
        """With the state outside the layout; a contribution that is sent again has the same."""
        header = contribution.header
        if self.other_state is None or not isinstance(header, ContributionHeader):
            return contribution
        sent = self._extra_sent.get(header.fragment)
        if sent is None or sent[0] != header.key:
            sent = header.key, self.other_state.snapshot(header.fragment)
            self._extra_sent[header.fragment] = sent
        return replace(contribution, extra=sent[1])

    @property
    def due_cut(self) -> str:
        """The cut that this syncer wants recorded now, or ""."""
        order = self.cuts.order
        return order.cut if order is not None and self.core.clock >= (order.at_clock or 0) else ""

    def record_cut(self) -> dict[str, Any]:
        """What a later process is given as its `part`."""
        cut = self.due_cut
        record = record_cut(self.core, cut)
        self.cuts.recorded(cut, self.core.step, self.core.odometer)
        return {"id": cut, "ledger": record, "start_step": self.start_step}

    def swap_theta(self) -> None:
        """The newest Θ into the module; the next call puts the learner's own values back, bit for
        bit. Meanwhile host memory holds one more copy of the travelling tensors."""
        if self._own is None:
            theta = dict(self.comm.traffic.theta)  # what comes from now on is for the next time
            self._own = {f: self.values.read_like(f, tensors) for f, tensors in theta.items()}
        else:
            theta, self._own = self._own, None
        for fragment, tensors in theta.items():
            self.values.write(fragment, tensors)

    @property
    def knows_theta(self) -> bool:
        """Whether `theta` can tell: not where only the module had them, and no longer does."""
        core = self.core
        return not core.has_given_up or all(map(self._came_last, range(core.num_fragments)))

    def _came_last(self, fragment: int) -> Mapping[str, Tensor] | None:
        kept = self.core.fragments[fragment].anchor if self.core.has_given_up else None
        return self.core.came_last.get(fragment) or kept

    def theta(self) -> dict[str, Tensor]:
        """After the last step: the global weights, large tensors in parts."""
        found: dict[str, Tensor] = {}
        for fragment in range(self.core.num_fragments):
            came = self._came_last(fragment)  # if none did, the module has what came before
            found |= came or self.values.read_whole(fragment)
        return found | self.exact


class CutOrders:
    """What this learner was asked to record for a consistent cut (a snapshot of the whole run).

    The syncer may repeat an order. If it is done already, the reply is sent again.

    Args:
        say: sends a message; from any thread.
    """

    def __init__(self, say: Callable[[Message], None]) -> None:
        self.order: TakeCut | None = None  # not recorded yet
        self._say = say
        self._recorded: CutRecorded | None = None
        self._taken: CutTaken | None = None

    def heard(self, message: TakeCut | CutOver) -> None:
        """An order, or word that the cut is over."""
        if isinstance(message, CutOver):
            if self.order is not None and self.order.cut == message.cut:
                self.order = None
        elif self._recorded is None or self._recorded.cut != message.cut:
            self.order = message
        else:
            self._say(self._recorded)
            if self._taken is not None and self._taken.cut == message.cut:
                self._say(self._taken)

    def recorded(self, cut: str, step: int, odometer: int) -> None:
        """The record is made."""
        self.order, self._taken = None, None
        self._recorded = CutRecorded(generation=0, cut=cut, step=step, odometer=odometer)
        self._say(self._recorded)

    def refuse(self, why: str) -> None:
        """This learner cannot record its part: the cut fails at once, in these words."""
        order, self.order = self.order, None
        if order is not None:
            self.say_taken(CutTaken(generation=0, cut=order.cut, error=why))

    def say_taken(self, taken: CutTaken) -> None:
        """Its part is on disk, or is not; called in the writing thread."""
        self._taken = taken
        self._say(taken)
