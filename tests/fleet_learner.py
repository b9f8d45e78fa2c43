"""One learner of a fleet in virtual time (`tests/fleet.py`): the real LearnerLink and LearnerCore
on a toy model of one float64 scalar a fragment; an inner step pulls every scalar towards 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import torch

from dd_lightning import __version__
from dd_lightning.protocol import learner_link as link_
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.cuts import CutLink
from dd_lightning.protocol.donations import StateLink
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.messages import Contribution

MESSAGES_FIRST, BOUNDARY, TICK = 0, 1, 2  # order of what happens at one instant
RATE = 0.01


@dataclass
class Spec:
    """One learner: when it starts, how fast and how long it trains, its link."""

    start: float = 0.0
    step_s: float = 1.0
    steps: int = 100
    tokens: int = 10
    latency: float = 0.5  # one way
    transfer: float = 0.0  # of a payload, either way; payloads of a direction queue
    down: float | None = None  # transfer of a payload from the syncer, when it differs
    jitter: float = 0.0  # of step durations, relative
    loss: float = 0.0  # of messages without a payload
    repeat: float = 0.0


class Rounded(dict):
    """A difference in few bits, and the contribution that it is of."""

    def __init__(self, upload: Contribution) -> None:
        owed = upload.owed or {}
        for name, value in upload.values.items():
            whole = upload.anchor[name] - value + owed.get(name, 0.0)
            self[name] = coarse(whole)
            upload.left_out[name] = whole - self[name]
        self.upload = upload


def coarse(value: torch.Tensor) -> torch.Tensor:
    """Rounded as a codec of few bits does it; most steps change less than that."""
    return torch.round(8 * value) / 8


class Toy:
    """`Values` of one scalar a fragment."""

    def __init__(self, fragments: int, start: float) -> None:
        self.theta = [torch.tensor([start], dtype=torch.float64) for _ in range(fragments)]

    def own(self, fragment: int) -> dict[str, torch.Tensor]:
        return self.read(fragment)

    def near(self, tensors):
        return tensors

    kept = near

    def read(self, fragment: int) -> dict[str, torch.Tensor]:
        return {f"w{fragment:03d}": self.theta[fragment].clone()}

    def write(self, fragment: int, tensors) -> None:
        self.theta[fragment].copy_(tensors[f"w{fragment:03d}"])

    def dtypes(self, names) -> list[torch.dtype]:
        return [torch.float64 for _ in names]


@dataclass
class Life:
    """One process life of a learner."""

    fleet: Any
    name: str
    spec: Spec
    incarnation: str
    step0: int = 0
    part: dict | None = None  # of a cut: what it is restored from
    order: msg.TakeCut | None = None
    recorded: msg.CutRecorded | None = None
    takeover: bool = False
    is_refit: bool = False
    may_fail: bool = False  # another process has its id, or may take it
    failed: str = ""
    toy: Toy | None = None
    core: LearnerCore | None = None
    link_type = LearnerLink
    link: LearnerLink = None  # type: ignore[assignment]
    session: str = ""
    alive: bool = True
    training: bool = False
    ended: bool = False  # left in good order
    told: bool = False  # FinishNow
    has_installed: bool = False  # a whole model, ever
    paused_until: float = 0.0
    steps: int = 0
    cut_until: float = 0.0
    busy_up: float = 0.0
    waited: int = 0
    ticks: set = field(default_factory=set)
    applied: list = field(default_factory=list)  # (time, fragment, version, newest version)
    newest: dict = field(default_factory=dict)
    received: dict = field(default_factory=dict)  # versions, by fragment

    def begin(self, now: float) -> None:
        fragments = self.fleet.config.algorithm.fragments
        tensors = tuple(msg.TensorInfo(f"w{i:03d}", (1,)) for i in range(fragments))
        self.toy = Toy(fragments, 1.0 + int(self.name) % 7)
        join = msg.Join(
            learner=self.name, incarnation=self.incarnation, number=0, tensors=tensors,
            dtype="float64", step=self.step0, host="h", pid=1, takeover=self.takeover,
            release=__version__, is_refit=self.is_refit,
        )  # fmt: skip
        if self.part is not None:
            join = self.fleet.cuts.join_of(self, join)
        self.make_link(join, now)
        self.connect(now)

    def make_link(self, join: msg.Join, now: float) -> None:
        self.states = StateLink(join.wants_state)
        self.link = self.link_type(
            join, now=now, address="virtual", connect_timeout_s=1e6,
            plugins=(self.states, CutLink()),
        )  # fmt: skip

    def connect(self, now: float) -> None:
        if not self.alive or self.ended or self.session:
            return  # `session`: after two faults at once the first attempt has come through
        if now < self.cut_until or not self.fleet.syncer_up:
            self.fleet.at(now + 1.0, lambda t: self.connect(t))
            return
        self.session = f"{self.name}.{next(self.fleet.serial)}"
        self.fleet.session_of[self.session] = self
        self.busy_up = now
        self.fleet.down_busy.pop(self.name, None)  # a broken connection carries nothing more
        self.link.connected(now)
        self.pump(now)

    def receive(self, session: str, message: msg.Message, payload: object, now: float) -> None:
        if self.alive and session == self.session and now >= self.cut_until:
            self.link.receive(message, payload, now)
            self.pump(now)

    def pump(self, now: float) -> None:
        """Carry out what the link wants; then the uploads that its data channel takes."""
        for action in self.link.take():
            if isinstance(action, link_.SendToSyncer):
                self.fleet.to_syncer(self, action.message, None, now)
            elif isinstance(action, link_.Deliver):
                self.deliver(action.message, action.payload, now)
            elif isinstance(action, link_.Reconnect):
                self.fleet.close(self, now)
                self.fleet.at(now + 1.0, lambda t: self.connect(t))
            else:
                assert self.may_fail, action.reason
                self.failed = action.reason
                self.kill(now)
                return
        if now >= self.busy_up and (upload := self.link.next_upload()) is not None:
            payload, kind = upload.values, "values"
            if upload.anchor is not None:
                payload, kind = self.fleet.difference(upload), "delta"
            size = self.fleet.bytes_of(upload, kind)
            parts = (msg.TensorPart("w", "float32", 0, self.fleet.core.run.most_elements),)
            info = msg.Payload(codec="none", kind=kind, parts=parts, num_bytes=size, digest="0")
            header = self.link.header(upload, info)
            self.fleet.to_syncer(self, header, payload, now)
            self.busy_up = now + self.spec.transfer * self.fleet.size_of(header)
            self.fleet.at(self.busy_up, lambda t: self.pump(t) if self.alive else None)
        deadline = self.link.next_deadline()
        if deadline is not None and self.alive and deadline not in self.ticks:
            self.ticks.add(deadline)
            self.fleet.at(deadline, self.tick)

    def tick(self, now: float) -> None:
        self.ticks.discard(now)
        if self.alive and not self.ended:
            due = self.link.next_deadline()
            if due is not None and due <= now:
                self.link.tick(now)
                self.pump(now)

    def deliver(self, message: msg.Message, payload, now: float) -> None:
        if isinstance(message, msg.Welcome):
            if self.core is None:
                self.core = LearnerCore(
                    self.toy,
                    len(message.fragments),
                    self.fleet.config.algorithm,
                    self.link.config.timeouts.round,
                    step=self.step0,
                    deltas=self.fleet.codec != "none",
                )
                if message.cut:
                    self.fleet.cuts.resume(self, message)
            if not message.cut:
                self.core.attach(message)
            if message.reload:
                self.core.reload()
            if message.send_initial:
                self.hand_in_initial(range(len(self.toy.theta)))
        elif isinstance(message, msg.SendInitial):
            self.hand_in_initial(message.fragments)
        elif isinstance(message, msg.Fragment):
            came = self.received.get(message.fragment, (-1, -1))
            assert message.since is None or came >= message.since, "a change of what never came"
            self.received[message.fragment] = max(came, message.version)
            self.core.on_fragment(message, payload)
        elif isinstance(message, msg.Pull):
            self.core.on_pull(message, now)
        elif isinstance(message, msg.Freeze):
            self.core.on_freeze(message, now)
        elif isinstance(message, msg.Closed):
            self.core.on_closed(message.fragment, message.round)
        elif isinstance(message, msg.RoomUpTo):
            self.core.schedule.allow(message.round)
        elif isinstance(message, msg.Verdict):
            self.core.on_verdict(message)
        elif isinstance(message, msg.TakeCut):
            self.order = message
            self.fleet.cuts.ordered(self, now)
        elif isinstance(message, msg.CutOver):
            if self.order is not None and self.order.cut == message.cut:
                self.order = None
        elif isinstance(message, msg.FinishNow):
            self.told = True
        elif isinstance(message, msg.Released):
            self.leave(now)
            return
        if self.core is None:
            return
        waiting_for = not self.training or self.core.finishing or self.waited
        if waiting_for or now < self.paused_until:
            self.fleet.at(now, lambda t: self.boundary(t, False), BOUNDARY)

    def hand_in_initial(self, fragments: Iterable[int]) -> None:
        for p in fragments:
            self.link.contribute(Contribution(msg.Initial(0, p), self.toy.read(p)))

    def boundary(self, now: float, stepped: bool) -> None:
        """After a step; or, while nothing steps (loading, waiting, finished), after a delivery."""
        if not self.alive or self.ended or self.core is None:
            return
        self.apply_and_answer(now)
        if not self.training:
            if self.core.loaded:
                self.training = True
                self.link.report(self.core.join_state(), now)
                self.next_step(now)
        elif stepped:
            waits = self.core.must_wait(now)
            self.link.report(
                self.core.join_state(), now, step_seconds=self.spec.step_s,
                state="waiting" if waits else "training",
            )  # fmt: skip
            self.after_step(now, waits)
        elif self.core.finishing:
            self.link.report(self.core.join_state(), now)
        elif self.waited and not self.core.must_wait(now):
            self.waited = 0
            self.link.report(self.core.join_state(), now)
            self.next_step(now)
        elif self.core.loaded and not self.waited:
            self.link.report(self.core.join_state(), now)
        self.pump(now)

    def apply_and_answer(self, now: float) -> None:
        """Apply what has come, and answer what was asked."""
        outgoing = self.core.boundary(now)
        is_whole = any(isinstance(out, msg.Installed) for out in outgoing)
        self.has_installed |= is_whole
        for out in outgoing:
            if isinstance(out, Contribution):
                self.link.contribute(out)
            else:
                if isinstance(out, msg.Applied):
                    self.saw_apply(out, now, is_whole)
                self.link.say(out)

    def saw_apply(self, applied: msg.Applied, now: float, is_whole: bool) -> None:
        """Versions only grow; how old the values were is kept."""
        p, run = applied.fragment, self.fleet.core.run
        is_again = (applied.reload or is_whole) and applied.version == self.newest.get(p)
        assert is_again or applied.version > self.newest.get(p, (-1, -1)), "an older version came"
        self.newest[p] = applied.version
        self.applied.append((now, p, applied.version, run.versions[p] if run.versions else None))

    def after_step(self, now: float, waits: bool) -> None:
        if waits and not (self.told or self.steps >= self.spec.steps):
            self.waited += 1
            deadline = self.core.wait_deadline
            self.fleet.at(deadline + 1e-9, lambda t: self.boundary(t, False), BOUNDARY)
        elif self.told or self.core.step >= self.spec.steps:
            self.core.finish()
            self.link.finish(self.core.join_state(), "done", now)
            self.fleet.at(now, lambda t: self.boundary(t, False), BOUNDARY)
        else:
            self.next_step(now)

    def next_step(self, now: float) -> None:
        self.fleet.cuts.batch_ends(self, now)
        begin = max(now, self.paused_until)
        if begin > now:
            self.link.report(self.core.join_state(), now, state="paused")
        noise = self.fleet.random.uniform(-1, 1) * self.spec.jitter
        self.fleet.at(begin + self.spec.step_s * (1 + noise), self.step, BOUNDARY)

    def step(self, now: float) -> None:
        if not self.alive or self.ended:
            return
        if now < self.paused_until:
            self.fleet.at(self.paused_until, self.step, BOUNDARY)
            return
        for theta in self.toy.theta:
            theta -= RATE * theta
        self.steps += 1
        self.core.stepped(self.spec.tokens)
        self.fleet.processed[self.incarnation] = self.core.odometer
        self.boundary(now, True)

    def goodbye(self, now: float) -> None:
        """Leaves now, though it has steps to do."""
        self.link.goodbye("leaves")
        self.pump(now)
        self.leave(now)

    def leave(self, now: float) -> None:
        self.ended = True
        self.fleet.close(self, now)

    def kill(self, now: float) -> None:
        self.alive = False
        self.fleet.close(self, now)
