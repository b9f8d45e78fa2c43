"""A group's stay in a run: rank 0 has the session, the others do as it does.

What a step boundary costs a group: one all-reduce of four integers, in which the ranks' tokens are
summed and rank 0 says whether anything is due; only then do orders follow.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.checkpoints import RNG_OF_RANKS, packed, rng_states, unpacked
from dd_lightning.learner.comm import Delivery
from dd_lightning.learner.counting import StepClock
from dd_lightning.learner.group import Group, Op, Order
from dd_lightning.learner.inner_state import GroupInnerState, InnerState
from dd_lightning.learner.session import LearnerSession
from dd_lightning.learner.transfers import StateCopies
from dd_lightning.learner.values import GroupValues
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.data.leases import Draw
from dd_lightning.protocol.messages import Lease, Welcome

FINISH, RESET, CUT_ORDERED, CUT_DUE = 1, 2, 4, 8  # flags at the end of a section


class LeadingSession(LearnerSession):
    """Of rank 0: as that of one process. Whatever touches the module's values happens in a section
    of the group, in which the other ranks do the same."""

    def __init__(self, syncer: Attachment, group: Group) -> None:
        super().__init__(syncer, told_to_stop=lambda: group.stop.told)
        self._group = group
        self._cut_is_ordered = self._cut_is_due = False  # as every rank knows it
        self._quiet = False  # nothing is due: the others do not listen, so nothing is taken in

    def open(self) -> None:
        with self._group.section(self._result):
            super().open()

    def fetch(self) -> None:
        with self._group.section(self._result):
            super().fetch()

    def load(self, optimizers: Sequence[Optimizer] = ()) -> None:
        with self._group.section(self._result):
            super().load(optimizers)

    def exchange(self, state: InnerState) -> None:
        with self._group.section(self._result):
            super().exchange(state)

    def step(self, tokens: int, loss: float | None) -> None:
        """With the tokens of all ranks; the loss is rank 0's."""
        begun = self.now()
        tokens, is_busy = self._group.agree(tokens, True, self._something_is_due)
        agreed_s = self.now() - begun
        if is_busy:
            with self._group.section(self._result):
                super().step(tokens, loss)
        else:
            self._quiet = True
            super().step(tokens, loss)
            self._quiet = False
        assert self.boundary_s is not None  # there has just been one
        self.boundary_s += agreed_s

    def poll(self, tokens: int = 0) -> None:
        tokens, is_busy = self._group.agree(tokens, False, self._something_is_due)
        if is_busy:
            with self._group.section(self._result):
                super().poll(tokens)
        else:
            self.core.counted(tokens)

    def pause(self) -> None:
        with self._group.section(self._result):
            super().pause()

    def swap_theta(self) -> None:
        with self._group.section(self._result):
            super().swap_theta()

    def finish(self, reason: str, withholds: bool = False) -> None:
        with self._group.section(self._result):
            super().finish(reason, withholds)

    def state(self) -> dict[str, Any]:
        """With the random states of the other ranks; each calls it."""
        found = self._group.collect(b"")[1:]
        return {**super().state(), RNG_OF_RANKS: [unpacked(data) for data in found]}

    @property
    def cut_is_ordered(self) -> bool:
        return self._cut_is_ordered

    @property
    def cut_is_due(self) -> bool:
        return self._cut_is_due

    def record_cut(self) -> dict[str, Any]:
        with self._group.section(self._result):
            part = super().record_cut()
            self._group.order(Op.CUT, data=part["id"].encode())
        return part

    @property
    def _something_is_due(self) -> bool:
        gives = self._inner is not None and self._inner.has_work
        skips = self._syncer.shift_after(self.core.step + 1) != self._syncer.start_step
        asked = gives or skips or super().cut_is_ordered
        return asked or self._syncer.comm.has_news or self.core.has_something_due

    def _welcomed(self, welcome: Welcome, config: SyncerConfig) -> None:
        if not self._syncer.is_admitted:
            self._group.order(Op.WELCOME, data=msgspec.msgpack.encode(welcome))
        super()._welcomed(welcome, config)

    def _leased(self, lease: Lease) -> None:
        if not self._syncer.is_released:  # the last download is waited for outside a section
            self._group.order(Op.LEASE, data=msgspec.msgpack.encode(lease))
            super()._leased(lease)

    def _next(self, timeout_s: float) -> Delivery | None:
        self._group.still_waits()
        return super()._next(timeout_s)

    def _take_deliveries(self) -> None:
        if not self._quiet:
            super()._take_deliveries()

    def _result(self) -> tuple[int, int]:
        flags = (FINISH if self.finish_reason else 0) | (RESET if self.reset_inner else 0)
        self._cut_is_ordered, self._cut_is_due = super().cut_is_ordered, super().cut_is_due
        flags |= CUT_ORDERED if self._cut_is_ordered else 0
        flags |= CUT_DUE if self._cut_is_due else 0
        return flags, self.steps


class FollowingSession:
    """Of the other ranks, which have no syncer: called as rank 0's is, it does what that one orders
    and raises what it raises.
    """

    def __init__(
        self, values: GroupValues, group: Group, now: Callable[[], float], data_position: int
    ) -> None:
        self.syncers: list[Attachment] = []
        self.traffic: dict[str, int] = {}  # rank 0 has it
        self.clock, self.copies = StepClock(), StateCopies()
        self.config = SyncerConfig()
        self.welcome: Welcome | None = None
        self.finish_reason = ""
        self.boundary_s: float | None = None
        self.data_position = data_position
        self.draws: dict[str, Draw] = {}
        self.reset_inner = False
        self.theta: Mapping[str, Tensor] = {}  # rank 0 has it
        self.steps = 0  # inner steps of the schedule that are done
        self.bound = ""  # rank 0 reports these two
        self.rate: float | None = None
        self.now = now
        self.cut_is_ordered = self.cut_is_due = False
        self._cut = ""  # recorded last
        self._values, self._group = values, group
        self._inner: GroupInnerState | None = None

    def open(self) -> None:
        self._follow()

    def fetch(self) -> None:
        self._values.prepare(())
        self._follow()

    def load(self, optimizers: Sequence[Optimizer] = ()) -> None:
        self._values.prepare(optimizers)
        self._follow()

    def exchange(self, state: InnerState) -> None:
        assert isinstance(state, GroupInnerState)  # of a rank
        self._inner = state
        self._follow()

    def step(self, tokens: int, loss: float | None) -> None:
        begun = self.now()
        self._values.after_step()
        self._boundary(tokens, True)
        self.clock.end(self.now())
        self.boundary_s = self.now() - begun

    def poll(self, tokens: int = 0) -> None:
        self._boundary(tokens, False)

    def use_optimizers(self, optimizers: Sequence[Optimizer]) -> None:
        self._values.use_optimizers(optimizers)

    def pause(self) -> None:
        self.clock.leave_out(self.now())
        self._follow()

    def stand_aside(self) -> None:
        self.clock.leave_out(self.now())

    def resume(self) -> None:
        self.clock.resume(self.now())

    def swap_theta(self) -> None:
        self._follow()

    def finish(self, reason: str, withholds: bool = False) -> None:
        self._follow()

    def follow(self) -> None:
        """Do as rank 0 orders, until its section ends."""
        self._follow()

    def ask(self, *question: Any) -> Any:
        raise AssertionError("only rank 0 talks to the syncer")

    def await_uploads(self) -> None:
        """Rank 0 makes them."""

    def close(self, reason: str) -> None:
        """There is nothing to leave."""

    def state(self) -> None:
        """Of this rank rank 0 needs the random states only."""
        self._group.collect(packed(rng_states()))

    def record_cut(self) -> dict[str, Any]:
        """Its id; rank 0 has the record."""
        self._follow()
        return {"id": self._cut}

    def checkpointed(self) -> None:
        """Rank 0 says it."""

    def _boundary(self, tokens: int, has_stepped: bool) -> None:
        _, is_busy = self._group.agree(tokens, has_stepped)
        self.steps += has_stepped
        if is_busy:
            self._follow()

    def _follow(self) -> None:
        flags, self.steps = self._group.follow(self._obey).numbers
        if flags & FINISH:
            self.finish_reason = "rank 0 was told to finish"
        self.reset_inner |= bool(flags & RESET)
        self.cut_is_ordered, self.cut_is_due = bool(flags & CUT_ORDERED), bool(flags & CUT_DUE)

    def _obey(self, order: Order) -> None:
        if order.op == Op.WELCOME:
            self.welcome = msgspec.msgpack.decode(order.data, type=Welcome)
            self.config = SyncerConfig.load(self.welcome.config)
            self._values.place(())  # it follows rank 0, which watches the buffers
        elif order.op == Op.LEASE:
            lease = msgspec.msgpack.decode(order.data, type=Lease)
            self.draws[lease.deck].take(lease)
        elif order.op == Op.CUT:
            self._cut = order.data.decode()
        elif order.op in (Op.WRITE, Op.READ, Op.UNITE):
            if order.op == Op.WRITE:
                self.copies.settle()
            self._values.follow(order)
        else:
            assert self._inner is not None  # ordered from `exchange` on
            self._inner.follow(order, self.copies)


Session = LearnerSession | FollowingSession
