"""Runs a drawn script as two learners of a real syncer, in virtual time."""

from __future__ import annotations

import itertools
import random
import threading
from dataclasses import dataclass

from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.simulate.learner import ADDRESS, VirtualComm
from dd_lightning.lab.simulate.network import VirtualNetwork
from dd_lightning.lab.simulate.processes import VirtualDisk, VirtualSyncer
from dd_lightning.lab.simulate.time import Actor, VirtualTime
from dd_lightning.protocol.config import AUTO, SyncerConfig
from dd_lightning.protocol.messages import Query
from dd_lightning.records import read_tape
from dd_lightning.syncer.rollback import LiveRollback
from dd_lightning.syncer.settings import SyncerSettings
from tests.support.drawn_scripts import STEPS, Interrupt, training_of

STEP_S, MOST_S = 0.1, 600.0


@dataclass(frozen=True)
class Events:
    """What happens to learner 1. Learner 0 brings most of the tokens, and so sets the pace."""

    slowness: float = 1.0  # below 1 it is fast
    late_by: int = 0  # steps
    restart_at: int | None = None  # its own step
    away: int = 5  # steps until it is back
    rollback: tuple[int, int] | None = None  # from and to a step of the run
    is_announced: bool = True  # whether the learners hear of the rollback before it is done
    interrupt_at: int | None = None  # its own step, after which the script trains on

    @classmethod
    def draw(cls, rng: random.Random) -> Events:
        rollback = (rng.choice([30, 45, STEPS - 1]), rng.choice([0, 15, 25]))
        return cls(
            slowness=rng.choice([0.6, 1.0, 1.5, 3.0]),
            late_by=rng.choice([0, 0, 23]),
            restart_at=rng.choice([None, rng.randint(3, 35)]),
            rollback=rng.choice([None, rollback]),
            interrupt_at=rng.choice([None, rng.randint(3, 35)]),
        )


class Machine:
    """One process of a learner: its clock, its connection and its disk."""

    def __init__(self, run, index):
        self.run, self.index, self.now = run, index, run.time.clock
        self.checkpoint = run.folder / f"learner-{index}.ckpt"
        self.options = {"syncer": ADDRESS, "learner": index, "tokens": lambda _: 1 if index else 16}
        self._joins = itertools.count()
        self.training = run.script(self) if callable(run.script) else training_of(run.script, self)
        self.actor = Actor(f"learner {index}", self._train, run.time)
        run.machines.append(self)
        self.actor.start()

    def _train(self):
        self.run.current.machine = self
        self.training.run()

    def incarnation(self):
        return f"process {self.run.machines.index(self)}.{next(self._joins)}"

    def make_comm(self, link, tensors):
        self.comm = VirtualComm(link, tensors, self.run.network, self.actor, self.index)
        return self.comm

    def after_step(self, save):
        events = self.run.events
        self.actor.work(STEP_S * (events.slowness if self.index else 1))
        is_due = self.training.made >= (events.restart_at or MOST_S / STEP_S)
        if self.index and is_due and save and not self.checkpoint.exists():
            save(self.checkpoint)
            self.comm.drop()
            self.run.time.at(
                self.now() + events.away * STEP_S, lambda: Machine(self.run, self.index)
            )
            self.actor.die()
        if self.index and self.training.made == events.interrupt_at:
            raise Interrupt


class VirtualRun:
    """Has the commands' default settings, but for frequent checkpoints to go back to.

    `script` is a `Script`, or a function that makes the training of a machine.
    """

    def __init__(self, script, events, folder, monkeypatch, network=None):
        self.script, self.events, self.folder = script, events, folder
        self.time, self.machines, self.current = VirtualTime(), [], threading.local()
        local = {"name": "none", "regions": ["local"], "syncer_region": "local", "links": {}}
        self.network = VirtualNetwork(self.time, WanProfile.from_config(network or local), 0)
        runtime = "dd_lightning.learner.exchange.joining.SocketRuntime"
        monkeypatch.setattr(runtime, lambda _: self.current.machine)
        monkeypatch.setattr("dd_lightning.learner.loops.fabric.at_end_of_script", lambda _: None)
        self._start_syncer(1)
        try:
            self._play()
        finally:
            for one in (*(machine.actor for machine in self.machines), self.syncer):
                one.kill()
        self.tape = list(read_tape(folder / "run" / "tape.jsonl"))
        self.warnings = [row["text"] for row in self.rows("warning")]

    def rows(self, event):
        return [row for row in self.tape if row["event"] == event]

    def rates(self, index):
        return [row for one in self.machines if one.index == index for row in one.training.rates]

    def _start_syncer(self, life):
        config = {"learners": 2, "checkpoint_every_s": 12 * STEP_S, "checkpoint_keep": 100}
        config["algorithm"] = {"preset": AUTO}
        settings = SyncerSettings(
            "virtual", self.folder / "run", life > 1, SyncerConfig.load(config)
        )
        self.syncer = VirtualSyncer(settings, life, self.network, VirtualDisk())

    def _play(self):
        Machine(self, 0)
        self.time.at(self.events.late_by * STEP_S, lambda: Machine(self, 1))
        if self.events.rollback:
            self._roll_back(*self.events.rollback)
        self._play_until(lambda: self.syncer.ended and all(m.actor.ended for m in self.machines))
        assert self.syncer.exit_code() == 0

    def _play_until(self, is_over):
        def errors():
            processes = (self.syncer, *(machine.actor for machine in self.machines))
            return [one.error for one in processes if one.error]

        self.time.play(MOST_S, lambda: is_over() or errors())
        for error in errors():
            raise error
        assert is_over()

    def _roll_back(self, from_step, to_step):
        """Order it when the first learner is at that step, and keep the syncer away for a while."""
        server = self.syncer.run.server
        members = server._core.run.members
        self._play_until(lambda: any(one.pace.position >= from_step for one in members.values()))
        rollback = server.rollback = LiveRollback(self.folder / "run")
        to_step = min(to_step, server._core.run.progress)
        found = server._roll_back(Query(number=1, what="rollback_plan", body={"to": to_step}))
        order = {"to": found["file"], "number": 1}
        if self.events.is_announced:
            server._roll_back(Query(number=2, what="rollback", body=order))
        else:
            rollback.order(**order)
            server.request_move("a rollback")
        self.syncer._machine.server.wake()
        self._play_until(lambda: self.syncer.ended)
        rollback.carry_out()
        self.time.play(self.time.now + 5 * STEP_S)
        self._start_syncer(2)
