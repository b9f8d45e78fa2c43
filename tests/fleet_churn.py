"""Fleets of machines that come and go, with one or more syncers under the commands' defaults.

Each syncer is a `LinkFleet`, and all share one clock. A toy fragment has an entry for each machine,
and a step adds 1 to the machine's own. So weights record whose steps they hold, and their sum is
their *worth* in steps. The toy's merge is a plain average, so that worth keeps that meaning.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import defaultdict
from dataclasses import replace

import torch
from msgspec import structs

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import forgetting
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.rollback import rolled_back
from dd_lightning.protocol.saved_steps import SavedStep, common_checkpoint
from tests.fleet_learner import BOUNDARY, Spec, Toy
from tests.fleet_links import DecodingLife, LinkFleet

MOST_MACHINES = 64
SAYS_LOSS = ("lacks the steps",)
SAYS_REPEAT = ("trained twice", "repeats that of slot")


class Steps(Toy):
    def __init__(self, life, fragments):
        self.life = life
        self.theta = [torch.zeros(MOST_MACHINES, dtype=torch.float64) for _ in range(fragments)]

    def write(self, fragment, tensors):
        before, life = self.theta[fragment].sum().item(), self.life
        before = min(before, life.machine.parts[0].position)  # a rebase stacks parallel work
        super().write(fragment, tensors)
        if life.training and not life.machine.is_reloading:
            life.fleet.churn.fell(
                f"{life.fleet.config.shard} fragment {fragment} of {life.name}",
                before,
                self.theta[fragment],
            )


class Attachment(DecodingLife):
    """What one machine has for one syncer. The machine makes the steps."""

    def make_link(self, join, now):
        self.machine = self.fleet.churn.machines[self.name]
        self.machine.parts.append(self)
        index, count = self.fleet.config.part
        self.toy = Steps(self, self.fleet.config.algorithm.fragments // count)
        slot = self.machine.slot if index else None
        join = structs.replace(join, first_run="r" * bool(index), data_slot=slot, skips=True)
        super().make_link(join, now)

    def deliver(self, message, payload, now):
        super().deliver(message, payload, now)
        if isinstance(message, msg.Welcome):
            self.rollbacks = message.rollbacks
            if self.machine.slot is None:
                self.machine.admitted(message, now)

    def boundary(self, now, stepped):
        self.machine.boundary(now, stepped)


class Machine:
    """A learner with a new id. It serves its attachments in the order of `learner/session.py`."""

    def __init__(self, churn, name, spec):
        self.churn, self.name, self.spec, self.parts = churn, name, spec, []
        self.slot, self.batch, self.rollbacks = None, 0, None
        self.is_training = self.is_reloading = False

    @property
    def is_alive(self):
        return all(one.alive for one in self.parts) and not all(one.ended for one in self.parts)

    def admitted(self, welcome, now):
        self.slot, self.batch = welcome.data_slot, welcome.data_position
        for syncer in self.churn.syncers[1:]:
            syncer.at(now, lambda t, one=syncer: self.is_alive and one.start(self.name, t))

    def step(self, now):
        if not self.is_alive:
            return
        first = self.parts[0]
        self.churn.drawn[self.slot, self.batch].append(self.name)
        self.batch += 1
        for part in self.parts:
            torch._foreach_add_(part.toy.theta, [self.own] * len(part.toy.theta))
            part.core.stepped(self.spec.tokens)
        first.move(first.follower.position(first.core.step, first.position, self.spec.steps))
        self.boundary(now, True)

    def boundary(self, now, stepped):
        if not self.is_alive:
            return
        first, parts = self.parts[0], [one for one in self.parts if one.core and not one.ended]
        if not self.awaits_rollback(parts):
            self.is_reloading = any(one.core.reload_is_due for one in parts)
            for part in parts:
                if self.is_reloading and not part.core.reload_is_due:
                    part.core.fall_back()
                part.apply_and_answer(now)
        is_loaded = sum(one.core.loaded for one in parts) == len(self.churn.syncers)
        goes_on = stepped or (is_loaded and not self.is_training)
        self.is_training |= is_loaded
        is_done = first.position >= self.spec.steps or any(one.told for one in parts)
        for part in parts:
            if self.is_training:
                part.training, held = True, part.core.join_state(self.batch)
                seconds, schedule = self.spec.step_s * stepped, first.link.progress.schedule
                part.link.report(held, now, step_seconds=seconds or None, schedule=schedule)
                if goes_on and is_done:
                    part.core.finish()
                    part.link.finish(held, "done", now)
            part.pump(now)
        if goes_on and is_done:
            self.boundary(now, False)
        elif goes_on:
            seconds = self.spec.step_s * self.churn.random.uniform(0.97, 1.03)
            first.fleet.at(now + seconds, self.step, BOUNDARY)

    def awaits_rollback(self, parts):
        counts = {one.rollbacks for one in parts}
        if counts == self.rollbacks or not all(one.core.loaded for one in parts):
            return False
        if len(counts) > 1 or any(p.core.reloading and not p.core.reload_is_due for p in parts):
            return True
        self.rollbacks = counts
        return False


class Syncer(LinkFleet):
    life = Attachment
    first_size, has_news = 1.0, True

    def __init__(self, churn, index, count, **config):
        shard = {"shard": f"{index}/{count}"} if count > 1 else {}
        super().__init__([], algorithm={"preset": "auto"}, **shard, **config)
        self.churn, self.heap, self.serial = churn, churn.heap, churn.serial
        self.codec = "bf16"  # the toy's differences are not rounded

    def at_syncer(self, *arguments):
        self.has_news = True
        super().at_syncer(*arguments)

    def tick(self, now):
        self.has_news = True
        super().tick(now)

    def carry_out(self):
        """Most events concern other processes, and are skipped for speed."""
        if self.has_news or self.core.run.actions:
            self.has_news = False
            if self.syncer_up:
                self.core.checkpoints.request_if_due(self.now)
            super().carry_out()

    def one(self, action):
        super().one(action)
        if isinstance(action, act.Done):
            self.kill_syncer(1e9)

    def write(self, saved):
        history = self.saves
        super().write(saved)
        self.saves = [*history, saved]

    def outer_step(self, action, average):
        self.churn.fell(
            f"{self.config.shard} fragment {action.fragment}",
            self.theta[action.fragment].sum().item(),
            average,
        )
        self.theta[action.fragment] = average

    def decoded(self, held):
        """As `syncer/own_work.py`, count the work of many rounds as that of one."""
        values, header = super().decoded(held), held.header
        if not header.bits:
            return values
        most = self.config.algorithm.sync_every * self.merge_log[-1][1].stretch
        return self.theta[header.fragment].lerp(values, min(1.0, most / header.steps))

    @property
    def worth(self):
        return [one.sum().item() for one in self.theta]


class Churn:
    """A run with a site for each of `links`: the seconds that a fragment in 4 bits takes there."""

    def __init__(self, links, syncers=1, steps=400, seed=0, parameters=10**9, **config):
        self.random, self.steps, self.now = random.Random(seed), steps, 0.0
        self.heap, self.serial = [], itertools.count()
        config |= {"learners": len(links), "max_steps": steps, "stands_for": parameters}
        self.syncers = [Syncer(self, index, syncers, **config) for index in range(syncers)]
        self.at, self.sync_every = self.syncers[0].at, self.syncers[0].config.algorithm.sync_every
        self.machines, self.sites, self.drawn, self.falls = {}, {}, defaultdict(list), []
        self.rollbacks = 0
        for site, seconds in enumerate(links):
            self.start(site, Spec(steps=steps, latency=0.03, transfer=seconds * syncers))

    def start(self, site, spec):
        name = str(1000 + len(self.machines))
        machine = self.sites[site] = Machine(self, name, replace(spec))
        machine.own = torch.eye(MOST_MACHINES, dtype=torch.float64)[len(self.machines)]
        self.machines[name] = machine
        for syncer in self.syncers:
            syncer.specs[name] = machine.spec
        self.syncers[0].start(name, self.now)

    def run(self, until=20_000):
        while self.heap and self.heap[0][0] <= until and not self.is_over:
            time, _, _, what = heapq.heappop(self.heap)
            self.now = max(self.now, time)
            for syncer in self.syncers:
                syncer.now = self.now
            what(self.now)
            for syncer in self.syncers:
                syncer.carry_out()
        return self

    @property
    def is_over(self):
        return all(one.done for one in self.syncers)

    # ------------------------------------------------------------------ what happens

    def replace_machine(self, site, after_s):
        if (machine := self.sites[site]).is_alive:
            for part in machine.parts:
                part.kill(self.now)
            self.at(self.now + after_s, lambda _: self.start(site, machine.spec))

    def change_link(self, site, seconds):
        self.sites[site].spec.transfer = seconds * len(self.syncers)

    def cut_link(self, site, seconds):
        for part in self.sites[site].parts:
            part.fleet.cut_life(part, seconds)

    def slow_down_disk(self, index, seconds):
        self.syncers[index].checkpoint_s = seconds

    def restart_syncer(self, index, after_s):
        if self.syncers[index].syncer_up:
            self.syncers[index].kill_syncer(after_s)

    def roll_back(self, steps):
        """As `dd-lightning rollback`: all go to their newest common checkpoint, or none does."""
        if not all(one.syncer_up and not one.core.progress.end for one in self.syncers):
            return
        histories = [
            {n: SavedStep.of(one.saves[n]["state"]) for n in reversed(range(len(one.saves)))}
            for one in self.syncers
        ]
        keys = common_checkpoint(histories, max(0, self.syncers[0].core.run.progress - steps))
        if keys is None:
            return
        self.rollbacks += 1
        step = min(history[key].step for history, key in zip(histories, keys, strict=True))
        targets = [one.saves[key] for one, key in zip(self.syncers, keys, strict=True)]
        self.check_one_step([t.sum().item() for one in targets for t in one["theta"]])
        for syncer, key, target in zip(self.syncers, keys, targets, strict=True):
            syncer.kill_syncer(5.0)
            syncer.rolled_back_in = syncer.epoch = syncer.epoch + 1
            newest = syncer.core.state()
            state, _ = rolled_back(target["state"], newest, syncer.epoch, self.rollbacks, step)
            syncer.saves[key:] = [target | {"state": state, "intervals": syncer.intervals}]

    # ------------------------------------------------------------------ what must hold

    def said(self, words):
        rows = [row for one in self.syncers for row in one.events("warning") + one.events("note")]
        return [row["text"] for row in rows if any(one in row["text"] for one in words)]

    def fell(self, whose, before, weights):
        """Weights were replaced. A few rounds' work may be overwritten, as in any run."""
        if weights.sum() < before - 5 * self.sync_every:
            self.falls.append(f"{whose} at {self.now:.0f} s: {before:.0f} to {weights.sum():.0f}")

    def check_one_step(self, worth):
        is_near = max(worth) - min(worth) <= 4 * self.sync_every + 0.2 * max(worth)
        assert is_near or self.said(SAYS_LOSS), f"fragments of different steps: {worth}"

    def check(self):
        """Check the model and the data of a run that has ended."""
        assert [one.done and one.done.status for one in self.syncers] == ["finished"] * len(
            self.syncers
        )
        for name, machine in self.machines.items():
            has_stayed = machine.parts[0].alive and not machine.parts[0].cut_until
            assert not (has_stayed and self.said([f"Learner {name} held them"]))
            if self.said([f"steps of learner {name} are not in the model"]):
                self.falls = [one for one in self.falls if f" of {name} " not in one]
        assert not self.falls or self.said(SAYS_LOSS), self.falls[:3]
        worth = [one for syncer in self.syncers for one in syncer.worth]
        self.check_one_step(worth)
        assert min(worth) > 0.6 * self.steps or self.said(SAYS_LOSS), worth
        assert len({one.core.run.progress for one in self.syncers}) == 1
        for syncer in self.syncers:
            syncer.finish()
            run = syncer.core.run
            assert (
                len(run.generations) <= len(run.slots) + len(self.sites) + forgetting.MOST_REPLACED
            )
        self.check_data()
        return self

    def check_data(self):
        """No batch is skipped, and the model holds none twice unless the run has said so."""
        assert all(not batch or (slot, batch - 1) in self.drawn for slot, batch in self.drawn)
        held = torch.stack([t for one in self.syncers for t in one.theta]).amax(0)
        for name, machine in self.machines.items():
            own = [names for names in self.drawn.values() if name in names]
            once = sum(names[-1] == name for names in own)
            # A merge divides a machine's steps by the number of machines, or by less.
            twice = (held @ machine.own).item() - once
            assert twice < self.sync_every or self.said(SAYS_REPEAT), (name, twice)


def drawn_churn(seed, steps=400, blows=3):
    """Return a run in which several things go wrong at each of `blows` moments."""
    r = random.Random(seed)
    links = [r.choice([0.05, 0.05, 0.3, 1.5, 3.0]) for _ in range(r.randint(2, 4))]
    syncers = r.choice([1, 1, 2, 3])
    churn = Churn(links, syncers, steps, seed, parameters=r.choice([10**7, 10**9]))
    churn.plan = [links, syncers]
    for at_s in sorted(r.uniform(0.2, 0.95) * steps for _ in range(blows)):
        events = [(0.2, "roll_back", r.randint(10, 100))]
        for site in range(len(links)):
            events.append((0.35, "replace_machine", site, r.choice([1, 15, 60])))
            events.append((0.15, "change_link", site, r.choice([0.05, 1.5, 3.0])))
            events.append((0.1, "cut_link", site, r.choice([5, 50])))
        for index in range(syncers):
            events.append((0.5, "restart_syncer", index, r.choice([2, 10, 60])))
            events.append((0.2, "slow_down_disk", index, r.choice([5, 40])))
        for chance, name, *arguments in events:
            if r.random() < chance:
                when_s = at_s + r.choice([0, 0, r.uniform(0, 20)])
                churn.plan.append((round(when_s), name, *arguments))
                churn.at(when_s, lambda _, n=name, a=arguments: getattr(churn, n)(*a))
    return churn
