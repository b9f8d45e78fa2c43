"""Fleets whose sites differ in batch and speed, under the judge of
`tests/support/token_judge.py`."""

import random
from dataclasses import replace
from functools import partial

import torch
from msgspec import structs

from dd_lightning.protocol import messages as msg
from tests.support.fleet_churn import MOST_MACHINES, Churn, Machine, Process, Steps, Syncers
from tests.support.fleet_links import LinkFleet
from tests.support.token_judge import Judge, union


class JudgedSteps(Steps):
    def write(self, fragment, tensors):
        before, machine = self.theta[fragment].clone(), self.life.machine
        super().write(fragment, tensors)
        own_tokens = (before - self.theta[fragment]) @ machine.own.sign()
        if not self.life.is_installing:
            machine.churn.strict.overwrites(machine, fragment, float(own_tokens))
        if machine.rollbacks_at_start != machine.churn.rollbacks:
            return
        if self.life.gave_up_in not in (None, self.life.fleet.epoch) and not self.life.training:
            saved = machine.file["saved"][1][fragment]  # a broken download may have replaced it
            machine.churn.judge.gave_up(float(saved.sum()), self.theta[fragment])
        elif machine.holds_a_model or machine.file:
            machine.churn.judge.overwritten(before, self.theta[fragment])


class SavingProcess(Process):
    """Begins from its machine's checkpoint, if there is one."""

    gave_up_in = None  # the syncer's start at which it chose a download over its checkpoint

    def make_link(self, join, now):
        file = self.fleet.churn.machines[self.name].file
        if file:
            saved, theta, epoch = file["saved"]
            self.step0 = file["position"]
            join = structs.replace(
                join, saved=saved, step=self.step0, state_from="checkpoint", state_epoch=epoch
            )
        super().make_link(join, now)
        self.toy, self.saved = JudgedSteps(self, len(self.toy.theta)), file and saved
        if file:
            self.toy.theta = [one.clone() for one in theta]

    def deliver(self, message, payload, now):
        is_first = self.core is None
        super().deliver(message, payload, now)
        if is_first and self.saved and isinstance(message, msg.Welcome):
            if message.resumes:
                self.core.resume(self.saved)
            else:
                self.gave_up_in = message.epoch

    def move(self, position):
        churn = self.fleet.churn
        if self.training and position < self.position and not churn.rollbacks:
            poorest = min(self.toy.theta, key=torch.sum)
            churn.judge.set_back(position, poorest, churn.most_step)
        super().move(position)

    def save(self):
        held, link = self.core.join_state(), self.link
        of_run = (self.rollbacks, link.first_join.rolled_back_to, link.sizes)
        saved = msg.Saved(held.versions, held.pending, held.contents, *of_run)
        return saved, [one.clone() for one in self.toy.theta], self.core.epoch


class JudgedSyncers(Syncers):
    life, full_until_s = SavingProcess, 0.0

    def decoded(self, held):
        """Only long work is scaled to one round's, so that the toy counts tokens exactly."""
        values, header = LinkFleet.decoded(self, held), held.header
        is_long = header.bits and self.core.run.members[held.learner].apart
        if not is_long or isinstance(header, msg.SnapshotPart):
            return values
        share = min(1.0, self.config.algorithm.sync_every / header.steps)
        return self.theta[header.fragment].lerp(values, share)

    def outer_step(self, action, _):
        fragment, after = action.fragment, union(map(self.decoded, action.contributions))
        saved = [one["theta"][fragment] for one in self.saves if "replaced" in one["state"]]
        self.churn.judge.merged(self.theta[fragment], after, saved, self.warnings)
        self.theta[fragment] = after

    def write(self, saved):
        if self.now < self.full_until_s:
            return self.core.not_checkpointed("The disk is full.", self.now, True)
        super().write(saved)


class Unequal(Churn):
    """A run with a site for each pair of `sizes`: its tokens in a step, and that step's seconds."""

    syncer_type = JudgedSyncers
    adds_up = True

    def __init__(self, sizes, syncers=1, steps=300, seed=0, parameters=10**7, **config):
        self.sizes = sizes
        super().__init__([0.02] * len(sizes), syncers, steps, seed, parameters, **config)
        self.plan[0], rate = sizes, sum(tokens / step_s for tokens, step_s in sizes)
        # those that bring a good part of the tokens, and of which any may set the run's pace
        self.large = [(tokens, step_s) for tokens, step_s in sizes if tokens / step_s > rate / 5]
        self.judge = Judge(6 * self.sync_every * rate * max(step_s for _, step_s in self.large))
        self.least_batch = min(tokens for tokens, _ in sizes)
        self.budget = config.get("budget_tokens")
        self.most_step = rate * max(step_s for _, step_s in self.large)  # tokens in a run's step
        self.step = self.most_step
        if self.budget:
            self.most_step = self.budget / steps

    def start(self, site, spec):
        tokens, step_s = self.sizes[site]
        name = str(1000 + site)
        former, spec = self.machines.get(name), replace(spec, tokens=tokens, step_s=step_s)
        if former and former.is_alive:  # two events have ended it at once
            return
        machine = self.sites[site] = self.machines[name] = Machine(self, name, spec)
        machine.own = tokens * torch.eye(MOST_MACHINES, dtype=torch.float64)[site]
        machine.file = former and former.file
        machine.rollbacks_at_start = former.rollbacks_at_start if machine.file else self.rollbacks
        self.syncer.specs[name] = spec
        self.syncer.start(name, self.now)

    def evict(self, site, after_s):
        """The site gets SIGTERM, writes its checkpoint, and starts from that later."""
        machine = self.sites[site]
        if machine.is_alive and machine.is_training:
            machine.file = {"saved": machine.life.save(), "position": machine.life.position}
        self.replace_machine(site, after_s)

    def fill_disk(self, index, seconds):
        self.syncer.full_until_s = self.now + seconds

    def take_over(self, after_s, *back_after_s):
        """Only the first checkpoint is in the mirror, and each site gets its new file by hand.

        A site that had finished is started again, since its work was lost with the folder.
        """
        self.lose_folder(0, after_s, 1000)
        for site, seconds in enumerate(back_after_s):
            self.cut_link(site, after_s + seconds)
            machine = self.sites[site]
            if machine.life.ended and machine.life.position == self.steps:
                self.at(self.now + after_s + seconds, partial(self._start_again, site, machine))

    def _start_again(self, site, machine, _):
        if self.sites[site] is machine and machine.life.ended:
            self.start(site, machine.spec)

    def tokens_of(self, site):
        return min(one[site].item() for one in self.syncer.theta)

    @property
    def least_training(self):
        """One large site may have trained alone."""
        return self.least_steps * min(tokens for tokens, _ in self.large)

    def check(self):
        syncer = self.syncer
        syncer.finish()
        assert syncer.done.status == "finished"
        self.strict.ended()
        self.judge.ended(self.said([""]))
        mean = torch.stack(syncer.theta).mean(0)
        self.judge.counted(syncer.core.run.tokens_merged, mean)
        return self


def drawn_unequal(seed, steps=400, has_budget=False, syncers=None):
    """Return a run whose batches differ up to a hundredfold, and whose speeds up to tenfold."""
    r = random.Random(seed)
    sizes = [(1000, 1.0)]
    sizes += [(r.choice([10, 10, 100, 500, 1000]), r.choice([0.3, 1.0, 3.0])) for _ in "ab"]
    sizes = r.sample(sizes[: (count := r.randint(2, 3))], count)
    budget = int(steps * sum(tokens / step_s for tokens, step_s in sizes)) if has_budget else None
    drawn = r.choice([1, 1, 2])  # in any case, so that the later draws stay as they are
    syncers = syncers or drawn
    run = Unequal(sizes, syncers, steps, seed, r.choice([10**6, 10**9]), budget_tokens=budget)
    for at_s in sorted(r.uniform(0.1, 0.6) * steps for _ in range(2)):
        events = [(0.5, "take_over", r.choice([5, 100]), *r.choices([0, 50, 150], k=count))]
        events.append((0.2, "stop_and_resume", r.choice([5, 150]), r.choice([0, 60])))
        events.append((0.3, "restart_syncer", r.randrange(syncers), r.choice([5, 100])))
        events.append((0.3, "fill_disk", 0, r.choice([20, 60])))
        for site in range(count):
            events.append((0.3, "evict", site, r.choice([5, 100])))
            events.append((0.1, "replace_machine", site, r.choice([5, 100])))
            events.append((0.2, "pause", site, r.choice([20, 100])))
            events.append((0.3, "cut_link", site, r.choice([20, 150])))
        for chance, name, *arguments in events:
            if r.random() < chance:
                run.plan_event(at_s + r.choice([0, r.uniform(0, 100)]), name, *arguments)
    return run
