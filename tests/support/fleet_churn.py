"""Fleets of machines that come and go, with one or more syncers under the commands' defaults.

The syncers are one `LinkFleet`. What concerns a further syncer's fragments takes a hop to and from
the first, and the loss of any syncer is that of all. A toy fragment has an entry for each machine,
and a step adds 1 to the machine's own. So weights record whose steps they hold, and their sum is
their *worth* in steps. The toy's merge is a plain average, so that worth keeps that meaning.
"""

from __future__ import annotations

import heapq
import random
import re
from collections import defaultdict
from dataclasses import replace

import torch
from msgspec import structs

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.delivery.last_download import DownloadingLink, take_exact
from dd_lightning.protocol.layout import syncer_of
from dd_lightning.protocol.recovery.rollback import rolled_back
from dd_lightning.protocol.run_state import Start
from dd_lightning.protocol.sites import forgetting
from dd_lightning.syncer.history import CheckpointInfo, newest_at
from tests.fleet_learner import BOUNDARY, Spec, Toy
from tests.support.fleet_judge import StrictJudge
from tests.support.fleet_links import DecodingLife, LinkFleet

MOST_MACHINES = 64
HOPS_S = (0.0005, 0.02, 0.1)  # between syncers in one rack, on one continent, and on two
SAYS_LOSS = ("tokens more than the global weights", "tokens more than the model")
SAYS_REPEAT = ("trained twice", "repeats that of slot")


class Steps(Toy):
    def __init__(self, life, fragments):
        self.life = life
        self.theta = [torch.zeros(MOST_MACHINES, dtype=torch.float64) for _ in range(fragments)]
        self.arrived = {}  # the worth of each fragment's last download
        # A rebase adds own steps to those that others made at the same time. They count once.
        self.stacked = [0.0] * fragments

    def write(self, fragment, tensors):
        life = self.life
        before = self.theta[fragment].sum().item() - self.stacked[fragment]
        before = min(before, life.position)
        super().write(fragment, tensors)
        after = self.theta[fragment].sum().item()
        self.stacked[fragment] = max(0.0, after - max(before, self.arrived.get(fragment, after)))
        if life.training and not (life.machine.is_reloading or life.is_installing):
            churn = life.machine.churn
            if not churn.adds_up:  # a merge divides each machine's steps by their number
                churn.strict.overwrites(life.machine, fragment, before - after, len(churn.sites))


class Process(DecodingLife):
    """A machine's dealings with the syncers. The machine makes the steps."""

    link_type = DownloadingLink
    is_installing = False

    def make_link(self, join, now):
        self.machine = self.fleet.churn.machines[self.name]
        self.machine.life = self
        self.may_fail = True  # for one reason only: see `kill`
        self.toy = Steps(self, self.fleet.config.algorithm.fragments)
        self.lacking = {}  # as in `learner/attachment.py`
        self.downloaded = {}  # the fragments that have come after the release
        super().make_link(structs.replace(join, skips=True), now)

    def deliver(self, message, payload, now):
        if take_exact(self.lacking, message):
            self.downloaded[message.fragment] = sum(payload[0].values())
            return
        if isinstance(message, msg.Released):
            self.machine.lost_steps = max(self.machine.lost_steps, message.lost_steps)
            if message.lacks and not self.downloaded:  # it stays for the final weights
                self.lacking = dict(enumerate(message.lacks))
                return
        super().deliver(message, payload, now)
        if isinstance(message, msg.Welcome):
            self.rollbacks, self.welcomed_s = message.rollbacks, now
            if self.machine.slot is None:
                self.machine.slot = message.data_slot
                self.machine.batch = message.data_position

    def apply_and_answer(self, now):
        whole = self.core.whole
        is_install = len(whole.staged) == len(self.toy.theta)
        was_loaded = self.core.loaded
        for fragment, state in enumerate(self.core.fragments):
            if arrived := whole.staged[fragment] if is_install else state.arrived:
                self.toy.arrived[fragment] = sum(arrived[1].values()).sum().item()
        self.is_installing = is_install
        super().apply_and_answer(now)
        if is_install or (self.core.loaded and not was_loaded):
            came = self.core.came_last.values() if self.core.finishing else ()
            model = [sum(tensors.values()) for tensors in came] or self.toy.theta
            churn = self.fleet.churn
            # A first download is as old as it has lasted, also in a run without failures.
            age = 0 if is_install else (now - self.welcomed_s) * churn.step
            churn.strict.whole(model, f"the model that {self.name} installs", age)

    def boundary(self, now, stepped):
        self.machine.boundary(now, stepped)

    @property
    def has_ended(self):
        """Its training is over, although its last download may go on."""
        return self.ended or (self.link is not None and self.link.is_released)

    def kill(self, now):
        """A machine that the run has forgotten is started anew, as its refusal asks."""
        churn, reason, self.failed = self.fleet.churn, self.failed, ""
        if self.link.is_released:  # only its last download has broken off
            return self.leave(now)
        if reason:
            assert "other machines have taken its place" in reason, reason
            # Its site may have a successor already.
            for site in [site for site, one in churn.sites.items() if one is self.machine]:
                churn.replace_machine(site, 1)
        super().kill(now)


class Machine:
    """A learner with a new id. It serves its `life` in the order of `learner/session.py`."""

    life: Process

    def __init__(self, churn, name, spec):
        self.churn, self.name, self.spec = churn, name, spec
        self.slot, self.batch, self.rollbacks = None, 0, None
        self.is_training = self.is_reloading = False
        self.wakes_s, self.lost_steps = 0.0, 0

    @property
    def is_alive(self):
        return self.life.alive and not self.life.has_ended

    @property
    def holds_a_model(self):
        """The fragments of a first download that has broken off are none."""
        return self.life.core is not None and self.life.core.loaded

    def step(self, now):
        if not self.is_alive:
            return
        life = self.life
        if now < self.wakes_s:
            return life.fleet.at(self.wakes_s, self.step, BOUNDARY)
        self.churn.drawn[self.slot, self.batch].append(self.name)
        self.batch += 1
        torch._foreach_add_(life.toy.theta, [self.own] * len(life.toy.theta))
        self.churn.strict.stepped(self)
        life.core.stepped(self.spec.tokens)
        life.move(life.follower.position(life.core.step, life.position, self.spec.steps))
        self.boundary(now, True)

    def boundary(self, now, stepped):
        life = self.life
        if not self.is_alive or life.core is None:
            return
        if not self.awaits_rollback():
            self.is_reloading = life.core.reload_is_due
            life.apply_and_answer(now)
        goes_on = stepped or (life.core.loaded and not self.is_training)
        self.is_training |= life.core.loaded
        is_done = life.position >= self.spec.steps or life.told
        if self.is_training:
            life.training, held = True, life.core.join_state(self.batch)
            seconds, schedule = self.spec.step_s * stepped, life.link.progress.schedule
            life.link.report(held, now, step_seconds=seconds or None, schedule=schedule)
            if goes_on and is_done:
                life.core.finish()
                life.link.finish(held, "done", now)
        life.pump(now)
        if goes_on and is_done:
            self.boundary(now, False)
        elif goes_on:
            seconds = self.spec.step_s * self.churn.random.uniform(0.97, 1.03)
            life.fleet.at(now + seconds, self.step, BOUNDARY)

    def awaits_rollback(self):
        core = self.life.core
        if self.life.rollbacks == self.rollbacks or not core.loaded:
            return False
        if core.reloading and not core.reload_is_due:
            return True
        self.rollbacks = self.life.rollbacks
        return False


class Syncers(LinkFleet):
    """`hop_s` is how long a message between the first syncer and a further one takes."""

    life = Process
    first_size, has_news, resumes_after_s, is_rebuilt = 1.0, True, None, False

    def __init__(self, churn, count, hop_s, **config):
        shard = {"shard": f"0/{count}"} if count > 1 else {}
        super().__init__([], **{"algorithm": {"preset": "auto"}} | shard | config)
        self.churn, self.count, self.hop_s = churn, count, hop_s
        self.disks_s = [0.0] * count  # what each takes for its part of a checkpoint
        self.committed = 0  # the fragments of a commit that are merged
        self.gains = {}  # of each fragment's last merge, in steps

    def difference(self, upload):
        """The toy's differences are not rounded, but they take the room of 4 bits, as real ones."""
        return {name: upload.anchor[name] - value for name, value in upload.values.items()}

    def hop_of(self, fragment):
        return self.hop_s if syncer_of(fragment, self.count) else 0.0

    def at_syncer(self, life, session, message, payload, now):
        def arrive():
            self.has_news = True
            LinkFleet.at_syncer(self, life, session, message, payload, self.now)

        is_upload = isinstance(message, msg.OF_A_FRAGMENT)
        self.job(self.hop_of(message.fragment) if is_upload else 0.0, arrive)

    def to_learner(self, session, message, payload, now):
        hop_s = self.hop_of(message.fragment) if isinstance(message, msg.Fragment) else 0.0
        super().to_learner(session, message, payload, now + hop_s)

    def closed(self, session, now):
        """The first syncer waits for the last uploads that the others have."""
        wait_s = 2 * self.hop_s if self.count > 1 else 0.0
        self.job(wait_s, lambda: LinkFleet.closed(self, session, now))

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
        if isinstance(action, act.Merge) and not action.is_trial:
            return self.job(
                self.merge_s + 2 * self.hop_of(action.fragment), lambda: self.merge(action)
            )
        self.checkpoint_s = max(self.disks_s) + 2 * self.hop_of(1)
        super().one(action)
        if isinstance(action, act.Done):
            self.kill_syncer(self.resumes_after_s or 1e9)
            if self.resumes_after_s:
                self.done = self.resumes_after_s = None

    def kill_syncer(self, back_after, older=0):
        self.committed = 0
        super().kill_syncer(back_after, older)

    def restart_syncer(self, older=0):
        if self.syncer_up or self.done:
            return
        self.resumes_after_s = None  # a crash may have cut a stop short
        start = Start(rebuilt_ms=1, weights_from=("self",)) if self.is_rebuilt else None
        super().restart_syncer(older, start=start)

    def write(self, saved):
        history = self.saves
        super().write(saved)
        self.saves = [*history, saved]
        self.churn.check_checkpoint(saved)

    def move(self, action, used):
        if action.reanchor and not self.committed:
            self.before_commit = [weights.clone() for weights in self.theta]
        super().move(action, used)
        self.committed += action.reanchor
        if self.committed == len(self.theta):
            self.committed = 0
            self.churn.strict.committed(self.before_commit, self.theta)

    def outer_step(self, action, average):
        """Weights that lack one merge may take back what that merge has brought."""
        before, after = self.theta[action.fragment].sum().item(), average.sum().item()
        last = self.gains.get(action.fragment, 0.0)
        most = max(last, self.config.algorithm.sync_every * action.stretch)
        assert after >= before - most - 1 or action.reanchor, (
            f"fragment {action.fragment}: {before:.0f} to {after:.0f}"
        )
        self.gains[action.fragment] = 0.0 if action.reanchor else after - before
        self.theta[action.fragment] = average

    def decoded(self, held):
        """As `syncer/own_work.py`, count the work of many rounds as that of one."""
        values, header = super().decoded(held), held.header
        if not header.bits or isinstance(header, msg.SnapshotPart):
            return values
        most = self.config.algorithm.sync_every * self.merge_log[-1][1].stretch
        return self.theta[header.fragment].lerp(values, min(1.0, most / header.steps))

    @property
    def worth(self):
        return [one.sum().item() for one in self.theta]


class Churn:
    """A run with a site for each of `links`: the seconds that a fragment in 4 bits takes there."""

    syncer_type = Syncers
    adds_up = False  # whether a merge holds the sum of its contributors' work, and not the mean
    budget = None
    more_steps = 0  # with which the finished run is resumed
    step = 1  # what a step of the run adds to a fragment
    least_batch = 1  # and what one of the smallest site does

    def __init__(self, links, syncers=1, steps=400, seed=0, parameters=10**9, **config):
        self.random, self.steps, self.now = random.Random(seed), steps, 0.0
        config |= {"learners": len(links), "max_steps": steps, "stands_for": parameters}
        self.syncer = self.syncer_type(self, syncers, HOPS_S[seed % len(HOPS_S)], **config)
        self.at, self.heap = self.syncer.at, self.syncer.heap
        self.sync_every = self.syncer.config.algorithm.sync_every
        self.machines, self.sites, self.drawn = {}, {}, defaultdict(list)
        self.rollbacks, self.plan = 0, [links, syncers]
        self.strict = StrictJudge(self, max(links))
        for site, seconds in enumerate(links):
            self.start(site, Spec(steps=steps, latency=0.03, transfer=seconds))

    def start(self, site, spec):
        name = str(1000 + len(self.machines))
        machine = self.sites[site] = Machine(self, name, replace(spec))
        machine.own = torch.eye(MOST_MACHINES, dtype=torch.float64)[len(self.machines)]
        self.machines[name] = machine
        self.syncer.specs[name] = machine.spec
        self.syncer.start(name, self.now)

    def run(self, until=20_000):
        while self.heap and self.heap[0][0] <= until and not self.is_over:
            self.event()
        return self

    def event(self):
        time, _, _, what = heapq.heappop(self.heap)
        self.syncer.now = self.now = max(self.now, time)
        what(self.now)
        self.syncer.carry_out()

    def until(self, has_come):
        """Run to the first moment at which `has_come()` is true."""
        while not has_come():
            assert not self.is_over
            self.event()
        return self

    def until_phase(self, phase):
        syncer = self.syncer
        return self.until(lambda: syncer.syncer_up and syncer.core.run.recovery.phase == phase)

    def until_uploaded(self, parts):
        """Run until the pass under way has so many parts of snapshots."""

        def count():
            current = self.syncer.syncer_up and self.syncer.core.recovery.current
            return sum(len(source.parts) for source in current.sources.values()) if current else 0

        return self.until(lambda: count() >= parts)

    def commits(self):
        """Return the sources of each commit."""
        rows = [row for row in self.syncer.events("merge") if row["reanchor"]]
        return [tuple(sorted(row["contributors"])) for row in rows if row["fragment"] == 0]

    @property
    def is_over(self):
        return self.syncer.done is not None

    @property
    def is_running(self):
        core = self.syncer.core
        return self.syncer.syncer_up and not (core.progress.end or core.ending.decided)

    # ------------------------------------------------------------------ what happens

    def plan_event(self, at_s, name, *arguments):
        self.plan.append((round(at_s), name, *arguments))
        self.at(at_s, lambda _: getattr(self, name)(*arguments))

    def replace_machine(self, site, after_s):
        if (machine := self.sites[site]).is_alive:
            self.end_machine(machine)
            self.at(self.now + after_s, lambda _: self.start(site, machine.spec))

    def change_link(self, site, seconds):
        self.strict.slowest_s = max(self.strict.slowest_s, seconds)
        self.sites[site].spec.transfer = seconds

    def cut_link(self, site, seconds):
        """The site's link to any of the syncers is dead, so it leaves them all."""
        self.syncer.cut_life(self.sites[site].life, seconds)

    def pause(self, site, seconds):
        self.sites[site].wakes_s = self.now + seconds

    def sleep(self, site, seconds):
        self.pause(site, seconds)
        self.cut_link(site, seconds)

    def stop_and_resume(self, after_s, sites_after_s=0):
        """The operator stops the run. Sites that hear it end, and are started again."""
        if not self.is_running:
            return
        self.syncer.resumes_after_s, self.syncer.has_news = after_s, True
        self.syncer.core.stop("stopped", self.now)
        for site, machine in self.sites.items():
            if machine.is_alive and machine.life.session:
                self.at(self.now + 0.1, lambda _, m=machine: self.end_machine(m))
                back_s = self.now + after_s + sites_after_s
                self.at(back_s, lambda _, s=site, m=machine: self.start(s, m.spec))

    def end_machine(self, machine):
        machine.life.kill(self.now)

    def resume(self):
        """The operator resumes a run that has failed, and starts the sites that have ended."""
        syncer = self.syncer
        if self.is_over:
            syncer.done, syncer.is_rebuilt = None, False
            syncer.restart_syncer()
        for site, machine in self.sites.items():
            if machine.is_alive:
                self.at(self.now, machine.life.connect)
            else:
                self.start(site, machine.spec)
        return self

    def extend(self, steps):
        """The finished run is resumed with more steps."""
        self.steps += steps
        syncer = self.syncer
        syncer.config, syncer.done = structs.replace(syncer.config, max_steps=self.steps), None
        syncer.restart_syncer()
        self.heap[:] = []
        syncer.ticks.clear()
        for machine in self.machines.values():
            machine.life.alive = False
        for site, machine in self.sites.items():
            self.start(site, replace(machine.spec, steps=self.steps))
        return self

    def lose_folder(self, index, after_s, mirror_lacks=None):
        """The mirror lacks so many checkpoints; without one, the learners rebuild the run."""
        syncer = self.syncer
        if index:  # the first syncer's folder has all parts
            self.restart_syncer(index, after_s)
        elif syncer.syncer_up and not self.rollbacks:
            syncer.kill_syncer(after_s, mirror_lacks or 0)
            if mirror_lacks is None:
                syncer.saves, syncer.is_rebuilt = [], True

    def slow_down_disk(self, index, seconds):
        self.syncer.disks_s[index] = seconds

    def restart_syncer(self, index, after_s):
        if self.syncer.syncer_up:
            self.syncer.kill_syncer(after_s)

    def roll_back(self, steps):
        """As `dd-lightning rollback`, to the newest checkpoint at least so many steps back."""
        syncer = self.syncer
        at_most = max(0, syncer.core.run.progress - steps)
        saves = enumerate(syncer.saves)
        history = [CheckpointInfo(str(key), one["state"]["progress"]) for key, one in saves]
        found = newest_at(history[::-1], at_most)
        if not self.is_running or not found:
            return
        self.rollbacks += 1
        target = syncer.saves[int(found.file)]
        syncer.kill_syncer(5.0)
        syncer.rolled_back_in = syncer.epoch = syncer.epoch + 1
        state, _ = rolled_back(target["state"], syncer.core.state(), syncer.epoch, self.rollbacks)
        syncer.saves[int(found.file) :] = [target | {"state": state, "intervals": syncer.intervals}]

    # ------------------------------------------------------------------ what must hold

    @property
    def least_training(self):
        return self.least_steps

    @property
    def least_steps(self):
        """Each apply discards the steps that were made while the fragment travelled.

        That is one step, unless links are thin. Over a third of a round would be kept. Rounds may
        wait for the thinnest link and for the hops to a further syncer, which count only as far as
        the toy has seen steps discarded.
        """

        def discarded(transfer_s, every=self.sync_every):
            return self.steps * min(1 / 3, max(1, 2 * transfer_s) / every)

        least = discarded(min(machine.spec.transfer for machine in self.sites.values()))
        slowest_s = self.strict.slowest_s + 4 * self.syncer.hop_of(1)  # pull, merge and both ways
        most = discarded(slowest_s)
        if self.syncer.config.algorithm.halves_interval:  # twice as many applies
            most = discarded(slowest_s, self.sync_every / 2)
        return self.steps - max(least, min(most, float(self.strict.discarded.max())))

    def said(self, words):
        rows = self.syncer.events("warning") + self.syncer.events("note")
        return [row["text"] for row in rows if any(one in row["text"] for one in words)]

    def named(self, pattern):
        """Return the numbers in each warning that fits."""
        found = (re.search(pattern, text) for text in self.said([""]))
        return [tuple(map(int, one.groups())) for one in found if one]

    def check_checkpoint(self, saved):
        self.strict.saved(saved["theta"], saved["state"]["progress"])

    def check(self):
        """Check the model and the data of a run that has ended."""
        assert self.is_over and self.syncer.done.status == "finished", self.syncer.done
        self.strict.ended()
        self.syncer.finish()
        run = self.syncer.core.run
        assert (
            len(run.arrivals.generations)
            <= len(run.arrivals.slots) + len(self.sites) + forgetting.MOST_REPLACED
        )
        self.check_data()
        return self

    def check_data(self):
        """No batch is skipped, and the model holds none twice unless the run has said so."""
        assert all(not batch or (slot, batch - 1) in self.drawn for slot, batch in self.drawn)
        held = torch.stack(self.syncer.theta).amax(0)
        for name, machine in self.machines.items():
            own = [names for names in self.drawn.values() if name in names]
            once = sum(names[-1] == name for names in own)
            # A merge divides a machine's steps by the number of machines, or by less.
            twice = (held @ machine.own).item() - once
            assert twice < self.sync_every or self.said(SAYS_REPEAT), (name, twice)


def drawn_churn(seed, steps=400, blows=3, syncers=None, most_link_s=3.0):
    """Return a run in which several things go wrong at each of `blows` moments."""
    r = random.Random(seed)
    links = [r.choice([0.05, 0.05, 0.3, 1.5, 3.0]) for _ in range(r.randint(2, 4))]
    links = [min(seconds, most_link_s) for seconds in links]
    drawn = r.choice([1, 1, 2, 3])  # in any case, so that the later draws stay as they are
    syncers = syncers or drawn
    churn = Churn(links, syncers, steps, seed, parameters=r.choice([10**7, 10**9]))
    for at_s in sorted(r.uniform(0.2, 0.95) * steps for _ in range(blows)):
        events = [(0.2, "roll_back", r.randint(10, 100))]
        events.append((0.3, "stop_and_resume", r.choice([5, 60]), r.choice([0, 60])))
        for site in range(len(links)):
            events.append((0.35, "replace_machine", site, r.choice([1, 15, 60])))
            events.append((0.15, "change_link", site, r.choice([0.05, 1.5, 3.0])))
            events.append((0.1, "cut_link", site, r.choice([5, 50])))
            if r.random() < 0.25:  # from long before the blow until about then
                since_s = at_s * r.uniform(0.3, 0.8)
                churn.plan_event(since_s, "sleep", site, at_s - since_s + r.choice([0, 10, 70]))
        for index in range(syncers):
            events.append((0.15, "lose_folder", index, r.choice([5, 60]), r.randint(1, 2)))
            events.append((0.5, "restart_syncer", index, r.choice([2, 10, 60])))
            events.append((0.2, "slow_down_disk", index, r.choice([5, 40])))
        for chance, name, *arguments in events:
            if r.random() < chance:
                churn.plan_event(at_s + r.choice([0, 0, r.uniform(0, 20)]), name, *arguments)
    churn.more_steps = r.choice([0, 0, steps // 4])
    return churn
