"""A fleet in virtual time: the real SyncerCore, LearnerLinks and LearnerCores, a toy model
(`tests/fleet_learner.py`), and a network that delays, loses, repeats and cuts. No sockets, no
clock, no threads. An oracle remembers every token interval that was merged, so that nothing counts
twice, and every rule that must hold at every event is checked after every event.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch

from dd_lightning.algorithm.outer import auto_momentum
from dd_lightning.protocol import actions as act
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.bandwidth.link_plan import cost
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.cuts import Cuts
from dd_lightning.protocol.delivery.kept_versions import KEPT_VERSIONS
from dd_lightning.protocol.donations import Donations
from dd_lightning.protocol.layout import Layout
from dd_lightning.protocol.messages import Contribution
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.run_state import SyncerPlugin
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.fleet_checks import check_core, check_learner
from tests.fleet_cuts import FleetCuts
from tests.fleet_learner import TICK, Life, Rounded, Spec
from tests.support.fleet_lineage import Ancestry

MOST_EVENTS = 200_000


@dataclass
class MessageFault:
    """The next `left` messages of that kind are lost, come twice, or come later than all others."""

    kind: str  # name of the message's class
    what: str  # lose | repeat | delay
    left: int = 1
    seconds: float = 0.0
    every: int = 1  # only each so many-th of them
    seen: int = 0

    def strike(self) -> list[float]:
        """How much later than due each copy arrives."""
        self.seen += 1
        if self.seen % self.every:
            return [0.0]
        self.left -= 1
        return {"lose": [], "repeat": [0.0, self.seconds], "delay": [self.seconds]}[self.what]


def of_a_large_model(monkeypatch) -> None:
    """The syncer has room for one float32 fragment of each learner, and no more."""
    monkeypatch.setattr("dd_lightning.protocol.room.LEAST_ELEMENTS", 1)
    monkeypatch.setattr(Layout, "elements", lambda self: (1000,) * self.num_fragments)


class Fleet:
    """Syncer, learners and what lies between; `run()` plays it to the end."""

    life = Life

    def __init__(self, specs: list[Spec], seed: int = 0, **config) -> None:
        algorithm = config.pop("algorithm", {})
        self.config = SyncerConfig.load({"learners": len(specs), "algorithm": algorithm, **config})
        self.random = random.Random(seed)
        self.specs = {str(i): spec for i, spec in enumerate(specs)}
        self.now, self.heap, self.serial = 0.0, [], itertools.count()
        self.session_of: dict[str, Life] = {}
        self.lives: list[Life] = []
        self.current: dict[str, Life] = {}
        self.tape: list[dict] = []
        self.processed: dict[str, int] = {}
        self.intervals: dict[tuple[str, int], list[tuple[int, int, int]]] = {}
        self.warnings: list[str] = []
        self.done: act.Done | None = None
        self.epoch, self.syncer_up = 1, True
        self.rolled_back_in = 0  # the epoch of the last rollback
        self.theta: list[torch.Tensor] = []
        self.buffer: list[torch.Tensor] = []
        self.saves: list[dict] = []  # checkpoints that are on disk
        self.merge_s = self.checkpoint_s = 0.0  # what the syncer takes for them
        self.codec = "none"  # | bf16: contributions travel as differences | int4: and are rounded
        # what rounding left out of the last difference that was merged, by incarnation and fragment
        self.left_out: dict[tuple[str, int], tuple[int, dict]] = {}  # with its epoch
        self.history: list[dict[msg.Version, torch.Tensor]] = []  # Θ_p by version
        self.message_faults: list[MessageFault] = []
        self.disturbed_s = 0.0  # when the last fault struck or ended
        self.quorum_since_s: float | None = None  # enough learners train
        self.num_events = 0
        self.checked: dict[object, object] = {}  # what was checked last, see `fleet_checks`
        self.counts: Counter[str] = Counter()  # of messages sent, by kind
        self.newest: list[msg.Version] = []  # of every fragment, over all epochs
        self.ticks: set[float] = set()
        self.drop_pulls = 0  # the next so many pulls are lost
        self.came: set[tuple] = set()  # contributions that have arrived or are on their way
        self.uploads: dict[str, dict] = {}  # by session and fragment: the last, and its arrival
        self.sent_twice: list[tuple] = []  # of these, sent again all the same
        self.hooks: list[Callable[[Fleet], None]] = []
        self.merge_log: list[tuple[float, act.Merge]] = []
        self.down_busy: dict[str, float] = {}
        self.cuts, self.ancestry = FleetCuts(self), Ancestry()
        self.make_core()
        for name, spec in self.specs.items():
            self.at(spec.start, lambda t, name=name: self.start(name, t))

    def make_core(self, last_cut: int = 0, *plugins: SyncerPlugin, **options) -> None:
        """One start of the syncer, with the plug-ins that a real one has."""
        self.cut_taker, self.donations = Cuts(last_cut), Donations()
        self.core = SyncerCore(
            self.config, run_id="r", epoch=self.epoch,
            plugins=(self.cut_taker, self.donations, *plugins), **options,
        )  # fmt: skip

    # ------------------------------------------------------------------ time

    def at(self, time: float, what: Callable[[float], object], order: int = 0) -> None:
        heapq.heappush(self.heap, (time, order, next(self.serial), what))

    def run(self, until: float = 1e5) -> Fleet:
        self.carry_out()
        while self.heap and self.done is None and self.heap[0][0] <= until:
            time, _, _, what = heapq.heappop(self.heap)
            self.now = max(self.now, time)
            self.num_events += 1
            assert self.num_events < MOST_EVENTS, f"an event storm at t = {self.now}"
            what(self.now)
            self.carry_out()
            self.check()
            for hook in list(self.hooks):
                hook(self)
        return self

    def advance(self, seconds: float) -> None:
        """Play so long, and no longer."""
        until = self.now + seconds
        self.run(until)
        self.now = until if self.done is None else self.now

    def start(self, name: str, now: float, step0: int = 0, **options) -> Life:
        """A new process of that learner; `options`: part (of a cut), takeover, may_fail."""
        life = self.life(
            self, name, self.specs[name], f"{name}-{next(self.serial)}", step0, **options
        )
        self.lives.append(life)
        self.current[name] = life
        life.begin(now)
        return life

    # ------------------------------------------------------------------ faults

    def kill(self, name: str, back_after: float | None = None, from_step: int = 0) -> None:
        self.current[name].kill(self.now)
        restores = self.cuts.restores

        def again(now: float) -> None:
            if self.cuts.restores == restores:  # else its id is held by who came from the cut
                self.start(name, now, from_step)

        if back_after is not None:
            self.at(self.now + back_after, again)

    def cut(self, name: str, seconds: float, silent: bool = False) -> None:
        """The link is dead for so long; `silent`: neither side sees the connection close."""
        self.cut_life(self.current[name], seconds, silent)

    def cut_life(self, life: Life, seconds: float, silent: bool = False) -> None:
        """As `cut`, of one process."""
        life.cut_until = self.now + seconds
        if not silent:
            self.close(life, self.now)
            life.link.disconnected()
            self.at(self.now + seconds, lambda t: life.connect(t))

    def pause(self, name: str, seconds: float) -> None:
        self.current[name].paused_until = self.now + seconds

    def close(self, life: Life, now: float) -> None:
        session, life.session = life.session, ""
        if session:
            self.at(now + life.spec.latency, lambda t: self.closed(session, t))

    def closed(self, session: str, now: float) -> None:
        """The syncer sees it; of uploads that were under way it has a part."""
        begun = [one for one, arrives in self.uploads.pop(session, {}).values() if arrives > now]
        if self.syncer_up:
            self.core.disconnected(session, now, begun)

    def kill_syncer(self, back_after: float, older: int = 0) -> None:
        """SIGKILL: back from its last checkpoint in a new epoch; or, the last `older` being torn,
        from the one before them."""
        self.syncer_up = False
        for life in self.lives:
            if life.alive and not life.ended and life.session:
                life.session = ""
                life.link.disconnected()
                self.at(self.now + back_after, lambda t, life=life: life.connect(t))
        self.at(self.now + back_after, lambda t: self.restart_syncer(older))

    def roll_back(self, back_after: float, older: int) -> None:
        """The syncer ends, its folder goes back so many checkpoints, and it is resumed."""
        self.kill_syncer(back_after)
        newest, target = self.saves[-1], self.saves[max(0, len(self.saves) - 1 - older)]
        self.epoch += 1
        state, _ = rolled_back(target["state"], newest["state"], self.epoch, self.epoch)
        self.saves = [
            newest | {"state": state, "theta": target["theta"], "buffer": target["buffer"]}
        ]
        self.rolled_back_in = self.epoch

    def restart_syncer(self, older: int = 0, **options) -> None:
        self.epoch += 1
        self.disturbed_s = self.now
        del self.saves[max(1, len(self.saves) - older) :]
        saved = self.saved
        self.make_core(restored=saved["state"] if saved else None, resumed=True, **options)
        if saved:
            self.load(saved)
            assert self.core.run.tokens_merged == saved["state"]["tokens_merged"]
        else:
            self.theta, self.buffer, self.intervals, self.history = [], [], {}, []
            self.left_out = {}
        self.checked.clear()
        self.syncer_up = True
        self.at(self.now, self.tick, TICK)  # a server's first poll ends with one

    def load(self, saved: dict) -> None:
        """What the new core's checkpoint holds beside its state."""
        self.theta = [t.clone() for t in saved["theta"]]
        self.buffer = [t.clone() for t in saved["buffer"]]
        versions = self.core.run.versions
        self.ancestry.restarted(self.epoch, saved["state"])
        self.history = [{v: t} for v, t in zip(versions, self.theta, strict=True)]
        self.intervals = {k: list(v) for k, v in saved["intervals"].items()}
        self.left_out = dict(saved["left_out"])

    # ------------------------------------------------------------------ network

    def to_syncer(self, life: Life, message: msg.Message, payload, now: float) -> None:
        self.counts[type(message).__name__] += 1
        if not life.session or now < life.cut_until:
            return
        session, spec = life.session, life.spec
        arrive = (
            now + spec.latency + (0.0 if payload is None else spec.transfer * self.size_of(message))
        )
        msg.decode_at_syncer(msg.encode(message))  # what is sent must be sendable
        fate = self.fate(message, payload, spec)
        if isinstance(message, msg.ContributionHeader):
            name = self.name_of(session, message)
            self.sent_twice += [name] if name in self.came else []
            self.came |= {name} if fate else set()
            self.uploads.setdefault(session, {})[message.fragment] = (message, arrive)
        for later in fate:
            self.at(arrive + later, lambda t: self.at_syncer(life, session, message, payload, t))

    def size_of(self, message: msg.Message) -> float:
        """How many times `Spec.transfer` its payload takes."""
        return 1.0

    @staticmethod
    def name_of(session: str, message: msg.ContributionHeader) -> tuple:
        """Of what is never to be sent twice."""
        form = type(message), message.payload.kind
        return session, message.fragment, message.generation, message.key, form

    def fate(self, message: msg.Message, payload, spec: Spec) -> list[float]:
        """How much later than due each copy arrives; empty: it is lost."""
        for fault in self.message_faults:
            if fault.kind == type(message).__name__:
                delays = fault.strike()
                if not fault.left:
                    self.message_faults.remove(fault)
                self.disturbed_s = self.now + max(delays, default=0.0)
                return delays
        if payload is None and self.random.random() < spec.loss:
            return []
        delays, later = [], 0.0
        for _ in range(2 if self.random.random() < spec.repeat else 1):
            delays.append(later)
            later += self.random.random() * spec.latency
        return delays

    def at_syncer(self, life: Life, session: str, message, payload, now: float) -> None:
        if self.syncer_up and self.session_of.get(session) is life and now >= life.cut_until:
            self.core.receive(session, message, now, payload)
        elif isinstance(message, msg.ContributionHeader):
            self.came.discard(self.name_of(session, message))

    def to_learner(self, session: str, message: msg.Message, payload, now: float) -> None:
        self.counts[type(message).__name__] += 1
        if isinstance(message, msg.Verdict):  # it may be sent again, for another round or as values
            self.came = {one for one in self.came if one[:2] != (session, message.fragment)}
        life = self.session_of.get(session)
        if life is None or now < life.cut_until:
            return
        if isinstance(message, msg.Pull) and self.drop_pulls > 0:
            self.drop_pulls -= 1
            return
        spec = life.spec
        if payload is None:
            arrive = now + spec.latency
        else:
            transfer = self.size_of(message) * (spec.transfer if spec.down is None else spec.down)
            begin = max(now, self.down_busy.get(life.name, 0.0))
            self.down_busy[life.name] = begin + transfer
            arrive = begin + transfer + spec.latency
        msg.decode_at_learner(msg.encode(message))
        for later in self.fate(message, payload, spec):
            self.at(arrive + later, lambda t: life.receive(session, message, payload, t))

    # ------------------------------------------------------------------ the syncer's driver

    def carry_out(self) -> None:
        if not self.syncer_up:
            self.core.take()
            return
        while actions := self.core.take():
            for action in actions:
                self.one(action)
        deadline = self.core.next_deadline(self.now)
        # An earlier tick asks again. A syncer too has one timer, and no chain of outdated ones.
        if deadline is not None and deadline < min(self.ticks, default=math.inf):
            self.ticks.add(deadline)
            self.at(deadline, self.tick, TICK)

    def tick(self, now: float) -> None:
        self.ticks.discard(now)
        if self.syncer_up:
            self.core.tick(now)

    def one(self, action: act.Action) -> None:
        now = self.now
        if isinstance(action, act.Send):
            self.to_learner(action.session, action.message, None, now)
        elif isinstance(action, act.SendFragment):
            p = action.fragment
            info = msg.Payload(codec="none", kind="values", parts=(), num_bytes=8, digest="0")
            make = partial(msg.Staged, order=action.order) if action.order else msg.Fragment
            message = make(
                generation=action.generation, fragment=p, version=action.version,
                round=action.round, merged_upto=action.merged_upto, payload=info,
                contents=action.contents,
                since=action.since if action.since in self.history[p] else None,
            )  # fmt: skip
            self.to_learner(action.session, message, {f"w{p:03d}": self.theta[p].clone()}, now)
        elif isinstance(action, act.Forget):
            kept = self.history[action.fragment].items()
            self.history[action.fragment] = {v: t for v, t in kept if v >= action.version}
        elif isinstance(action, act.RelayState):
            self.to_learner(action.session, action.message, action.payload, now)
        elif isinstance(action, act.SetInitial):
            p = action.fragment
            while len(self.theta) <= p:
                self.theta.append(torch.zeros(1, dtype=torch.float64))
                self.buffer.append(torch.zeros(1, dtype=torch.float64))
                self.history.append({})
            self.theta[p] = action.values[f"w{p:03d}"].clone()
            self.history[p] = {self.core.run.versions[p]: self.theta[p]}
            self.core.initialized(p, now)
        elif isinstance(action, act.Merge) and action.is_trial:
            self.job(self.merge_s, lambda: self.core.merged(action, self.trial(action), self.now))
        elif isinstance(action, act.Merge):
            self.job(self.merge_s, lambda: self.merge(action))
        elif isinstance(action, act.Record):
            self.tape.append({"event": action.event, "t_s": now, **action.fields})
        elif isinstance(action, act.WriteCheckpoint) and "cut" in action.state:
            self.cuts.write(action.state, now)
        elif isinstance(action, act.CutDone | act.CutFailed):
            self.cuts.ended(action)
        elif isinstance(action, act.WriteCheckpoint):
            saved = {
                "state": action.state,
                "theta": [t.clone() for t in self.theta],
                "buffer": [t.clone() for t in self.buffer],
                "intervals": {k: list(v) for k, v in self.intervals.items()},
                "left_out": dict(self.left_out),
            }
            self.job(self.checkpoint_s, lambda: self.write(saved))
        elif isinstance(action, act.Warn):
            self.warnings.append(action.text)
        else:
            assert isinstance(action, act.Done)
            self.done = action

    def job(self, seconds: float, what: Callable[[], None]) -> None:
        """A job of the syncer's training thread; it dies with the syncer."""
        core = self.core
        if seconds:
            do = lambda t: what() if self.syncer_up and core is self.core else None  # noqa: E731
            self.at(self.now + seconds, do)
        else:
            what()

    @property
    def saved(self) -> dict | None:
        """The last checkpoint."""
        return self.saves[-1] if self.saves else None

    def write(self, saved: dict) -> None:
        self.saves = [*self.saves[-2:], saved]
        self.core.checkpointed(saved["state"], self.now)

    def trial(self, action: act.Merge) -> act.MergeResult:
        """What the guard finds in the parts of a commit."""
        return act.MergeResult("", None, 0.0)

    def merge(self, action: act.Merge) -> None:
        self.merge_log.append((self.now, action))
        self.move(action, list(action.contributions))
        self.core.merged(action, act.MergeResult("d", None, self.merge_s), self.now)

    def outer_step(self, action: act.Merge, average: torch.Tensor) -> None:
        p = action.fragment
        outer = self.config.algorithm.outer
        if action.reanchor:
            self.theta[p], self.buffer[p] = average, self.buffer[p] * action.keeps_momentum
        else:
            delta = self.theta[p] - average
            momentum = outer["momentum"]
            if momentum == "auto":
                weights = [held.weight for held in action.contributions]
                momentum = auto_momentum(weights, action.version[1])
            self.buffer[p] = momentum * self.buffer[p] + delta
            self.theta[p] = self.theta[p] - outer["lr"] * (delta + momentum * self.buffer[p])

    def move(self, action: act.Merge, used: list[Contribution]) -> None:
        p, total = action.fragment, sum(held.weight for held in used)
        is_named = any("these replace the global weights" in one for one in self.warnings)
        self.ancestry.merged(action, self.core.run.versions[p], used, is_named)
        self.outer_step(action, sum(held.weight * self.decoded(held) for held in used) / total)
        self.history[p][action.version] = self.theta[p]
        while len(self.history[p]) > KEPT_VERSIONS:
            del self.history[p][min(self.history[p])]
        for held in used:
            c = held.header
            assert c.base[0] > self.rolled_back_in, "work from before a rollback was merged"
            row = self.intervals.setdefault((held.incarnation, p), [])
            begin = c.odometer - c.tokens
            if action.reanchor:  # an average takes no work twice
                account = self.core.run.tokens.accounts[held.incarnation]
                begin = min(c.odometer, max(begin, account.settled(p)))
            assert all(begin >= end or c.odometer <= start for start, end, _ in row), (
                f"tokens of {held.incarnation} merged twice: ({begin}, {c.odometer}] in {row}"
            )
            row.append((begin, c.odometer, action.round))
            if isinstance(held.values, Rounded) and not action.reanchor:
                self.check_rounding(held)

    def difference(self, upload: Contribution) -> dict[str, torch.Tensor]:
        """What a learner sends of it, by the run's codec."""
        if self.codec == "int4":
            return Rounded(upload)
        return {name: upload.anchor[name] - value for name, value in upload.values.items()}

    def bytes_of(self, upload: Contribution, kind: str) -> int:
        """As the real codec would make them, of a model that is large."""
        if not upload.values or not self.core.run.elements:
            return 0
        width = {"bf16": 2, "int4": 0.52}[self.codec] if kind == "delta" else 4
        width *= cost(getattr(upload.header, "bits", 0) or 4)
        return int(width * self.core.run.elements[upload.header.fragment])

    def check_rounding(self, held: Contribution) -> None:
        """What was left out of the last merged difference came with this one; nothing else did. A
        new line may begin without it."""
        upload, key = held.values.upload, (held.incarnation, held.header.fragment)
        epoch, left = self.left_out.get(key, (0, None))
        is_new_line = epoch != held.header.epoch or self.current[held.learner].has_installed
        begins = upload.owed is None and is_new_line
        assert begins or upload.owed == left, f"{key}: {upload.owed} instead of {left}"
        self.left_out[key] = (held.header.epoch, dict(upload.left_out))

    def decoded(self, held: Contribution) -> torch.Tensor:
        """What the learner held, from its delta where it sent one, whose base is still kept."""
        p = held.header.fragment
        sent = held.values[f"w{p:03d}"]
        if held.header.payload.kind == "values":
            return sent
        return (self.theta[p] if held.header.bits else self.history[p][held.header.base]) - sent

    # ------------------------------------------------------------------ what is asserted

    def check(self) -> None:
        """After every event."""
        if self.syncer_up:
            self.cuts.carry_over()
            check_core(self)
            for life in self.lives:
                if life.alive and not life.ended:
                    check_learner(self, life)

    def finish(self) -> dict[str, list[dict[str, int]]]:
        """The final ledger, with what must hold of any finished run."""
        assert self.done is not None, (
            f"the run never ended; t = {self.now}, {self.core.status(self.now)}"
        )
        run = self.core.run
        ledgers = {name: run.ledger(name) for name in self.specs if run.ledger(name)}
        for rows in ledgers.values():
            for row in rows:
                assert row["pending"] == 0
        return ledgers

    def events(self, kind: str) -> list[dict]:
        return [event for event in self.tape if event["event"] == kind]
