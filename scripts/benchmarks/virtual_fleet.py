"""The protocol's real cores in virtual time, for fleets that are too large to train here.

There are no tensors. A payload takes as long as its bytes need on its site's link, and a merge
takes a fixed time. The syncer's own line and its disk are never the limit.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.bandwidth.link_plan import FULL_BITS, SCALE_BITS, WHOLE_BITS, cost
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.learner_link import Deliver, LearnerLink, SendToSyncer
from dd_lightning.protocol.syncer_core import SyncerCore

MAX_STEPS = 250_000  # a month of steps of 10 s; it decides the settings that are `auto`
LATENCY_S = 0.03


@dataclass(frozen=True)
class Setting:
    """The size of a fleet and of its model."""

    sites: int = 64
    parameters: float = 7e9
    step_s: float = 10.0
    mbit_s: float = 1000.0
    merge_s: float = 5.0
    lifetime_s: float = math.inf  # the mean of an exponential distribution
    seed: int = 0


class NoValues:
    """The `Values` of a model without tensors."""

    def read(self, *_: Any) -> Any:
        return {}

    own = near = kept = write = read

    def dtypes(self, _: Any) -> Any:
        return []


class Machine:
    """A learner under an id of its own. It trains on one token a step."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.name = f"host-{next(fleet.serial)}"
        algorithm = fleet.core.config.algorithm
        tensors = tuple(msg.TensorInfo(f"w{index}", (1,)) for index in range(algorithm.fragments))
        join = msg.Join(
            learner=self.name, incarnation=self.name, number=0, tensors=tensors, dtype="float32"
        )
        self.link = LearnerLink(join, now=fleet.now)
        self.core = LearnerCore(NoValues(), algorithm.fragments, algorithm, deltas=True)
        self.up_free_s = self.down_free_s = 0.0
        self.tick_s = math.inf
        fleet.machines[self.name] = self
        self.link.connected(fleet.now)
        self.pump()

    def later(self, at_s: float, what: Callable[..., object], *arguments: Any) -> None:
        """Call `what` at that time, if this machine is still there."""
        self.fleet.at(at_s, lambda: self.name in self.fleet.machines and what(*arguments))

    def receive(self, message: msg.Message) -> None:
        self.link.receive(message, {}, self.fleet.now)
        self.pump()

    def tick(self) -> None:
        if self.fleet.now >= self.tick_s:
            self.tick_s = math.inf
            self.link.tick(self.fleet.now)
            self.pump()

    def step(self) -> None:
        self.core.stepped(1)
        self.boundary(self.fleet.setting.step_s)
        self.pump()

    def boundary(self, step_s: float | None) -> None:
        fleet = self.fleet
        for out in self.core.boundary(fleet.now):
            if isinstance(out, msg.Contribution):
                self.link.contribute(out)
            else:
                self.link.say(out)
        if self.core.loaded:
            self.link.report(self.core.join_state(), fleet.now, step_seconds=step_s)
            seconds = fleet.setting.step_s * fleet.random.uniform(0.97, 1.03)
            self.later(fleet.now + seconds, self.step)

    def pump(self) -> None:
        """Do what the comm thread does."""
        fleet = self.fleet
        now = self.fleet.now
        while actions := self.link.take():
            for action in actions:
                if isinstance(action, SendToSyncer):
                    self.later(now + LATENCY_S, fleet.receive, self.name, action.message)
                elif isinstance(action, Deliver):
                    self.deliver(action.message)
                else:
                    raise RuntimeError(f"{self.name} has lost its syncer: {action}")
        if now >= self.up_free_s and (upload := self.link.next_upload()) is not None:
            is_whole = upload.anchor is None
            size = 0.0
            if isinstance(upload.header, msg.ContributionHeader):
                size = cost(WHOLE_BITS if is_whole else upload.header.bits or FULL_BITS)
            header = self.link.header(upload, fleet.payload(size, is_whole))
            self.up_free_s = now + fleet.seconds(size)
            self.later(self.up_free_s, self.pump)
            self.later(self.up_free_s + LATENCY_S, fleet.receive, self.name, header)
        if (deadline := self.link.next_deadline()) is not None and deadline < self.tick_s:
            self.tick_s = deadline
            self.later(deadline, self.tick)

    def deliver(self, message: msg.Message) -> None:
        if isinstance(message, msg.Welcome):
            self.core.attach(message)
            if message.send_initial:
                for fragment in range(self.core.num_fragments):
                    self.link.contribute(msg.Contribution(msg.Initial(0, fragment), {}))
        elif isinstance(message, msg.Fragment):
            self.core.on_fragment(message, {})
            if not self.core.loaded:
                self.boundary(None)
        elif isinstance(message, msg.Pull):
            self.core.on_pull(message, self.fleet.now)
        elif isinstance(message, msg.Closed):
            self.core.on_closed(message.fragment, message.round)


class Fleet:
    """A syncer with the commands' default settings, and a machine at each site.

    Attributes:
        core_s: the CPU time that the syncer's core has taken so far.
    """

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.random = random.Random(setting.seed)
        values = {"algorithm": {"preset": "auto"}, "stands_for": int(setting.parameters)}
        config = SyncerConfig.load(values | {"learners": setting.sites, "max_steps": MAX_STEPS})
        self.core = SyncerCore(config, run_id="fleet", epoch=1)
        self.elements = int(setting.parameters / config.algorithm.fragments)
        self.now = self.core_s = self._merger_free_s = 0.0
        self.replacements = 0
        self.serial = itertools.count()
        self.machines: dict[str, Machine] = {}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._tick_s = math.inf
        for _ in range(setting.sites):
            self._start_machine()

    def at(self, at_s: float, what: Callable[[], object]) -> None:
        heapq.heappush(self._events, (max(at_s, self.now), next(self.serial), what))

    def run_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self.now, _, what = heapq.heappop(self._events)
            what()

    def payload(self, size: float, is_whole: bool = False) -> msg.Payload:
        """Describe a payload. Its size is a multiple of a fragment in 4 bits."""
        return msg.Payload(
            codec="none",
            kind="values" if is_whole else "delta",
            parts=(msg.TensorPart("w", "float32", 0, self.elements),),
            num_bytes=int(size * self.elements * (FULL_BITS + SCALE_BITS) / 8),
            digest="0",
        )

    def seconds(self, size: float) -> float:
        return 8 * self.payload(size).num_bytes / (1e6 * self.setting.mbit_s)

    def receive(self, session: str, message: msg.Message) -> None:
        self._turn(self.core.receive, session, message)

    def _start_machine(self) -> None:
        name = Machine(self).name
        lifetime_s = self.setting.lifetime_s * self.random.expovariate(1)
        self.at(self.now + lifetime_s, lambda: self._replace(name))

    def _replace(self, name: str) -> None:
        del self.machines[name]
        self.replacements += 1
        self._turn(self.core.disconnected, name)
        self._start_machine()

    def _tick(self) -> None:
        if self.now >= self._tick_s:
            self._tick_s = math.inf
            self._turn(lambda now: None)

    def _turn(self, event: Callable[..., None], *arguments: Any) -> None:
        """Make one turn of the server's loop, in the worst case of one event for each turn."""
        began = time.thread_time()
        event(*arguments, self.now)
        self.core.checkpoints.request_if_due(self.now)
        self.core.tick(self.now)
        deadline = self.core.next_deadline(self.now)
        self.core_s += time.thread_time() - began
        if deadline is not None and deadline < self._tick_s:
            self._tick_s = deadline
            self.at(deadline, self._tick)
        for action in self.core.take():
            self._act(action)

    def _act(self, action: act.Action) -> None:
        core = self.core
        machine = self.machines.get(getattr(action, "session", ""))
        if isinstance(action, act.Send) and machine:
            machine.later(self.now + LATENCY_S, machine.receive, action.message)
        elif isinstance(action, act.SendFragment) and machine:
            size = core.run.members[machine.name].outbox.sizes[action.fragment]
            names = ("generation", "fragment", "version", "round", "merged_upto", "keep")
            fields = {name: getattr(action, name) for name in names}
            message = msg.Fragment(payload=self.payload(size), coarse=bool(action.copy), **fields)
            machine.down_free_s = max(self.now, machine.down_free_s) + self.seconds(size)
            machine.later(machine.down_free_s + LATENCY_S, machine.receive, message)
        elif isinstance(action, act.SetInitial):
            self.at(self.now, lambda: self._turn(core.initialized, action.fragment))
        elif isinstance(action, act.WriteCheckpoint):
            self.at(self.now, lambda: self._turn(core.checkpointed, action.state))
        elif isinstance(action, act.Merge):
            self._merger_free_s = max(self.now, self._merger_free_s) + self.setting.merge_s
            result = act.MergeResult("0", None, 0.0)
            self.at(self._merger_free_s, lambda: self._turn(core.merged, action, result))
