"""Two unequal sites and one fragment go through every order of a few events.

The real cores and links exchange their messages without timers, so that a run can be copied at any
event. Where messages are delayed, weights arrive a step later, so that events meet open rounds.
`python -m tests.protocol.recovery.test_every_order 6` tries all orders of up to six events.
"""

import copy
import sys
from functools import partial

import pytest
import torch
from msgspec.structs import replace

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import learner_link as link_
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.clock.follower import Follower
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.learner_link import LearnerLink
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.fleet_learner import Toy
from tests.support.token_judge import Judge, union

pytestmark = pytest.mark.property
BATCHES, LONG, SHORT = (100, 10), 14, 3  # tokens; and steps of a second each
CONFIG = SyncerConfig.load({
    "learners": 2,
    "algorithm": {"preset": "auto", "codec": "none", "fragments": 1, "sync_every": 2},
    "timeouts": {"reanchor": 1, "rejoin": 5, "queue": 5, "stay": 1000},  # LONG outlasts every wait
})  # fmt: skip
VALUES = msg.Payload(codec="none", kind="values", parts=(), num_bytes=8, digest="0")
DELTA = replace(VALUES, kind="delta")
VARIANTS = {  # the settings, and whether messages are delayed
    "plain": (CONFIG, False),
    "budget": (replace(CONFIG, budget_tokens=1000 * sum(BATCHES)), False),
    "delayed": (replace(CONFIG, algorithm=replace(CONFIG.algorithm, codec="auto")), True),
}


class Site(Toy):
    def __init__(self, index, judge):
        self.index, self.judge, self.theta = index, judge, [torch.zeros(2, dtype=torch.float64)]
        self.session, self.lives, self.position, self.core, self.file = "", 0, 0, None, {}
        self.given_up = 0.0  # the tokens of its checkpoint, while it downloads other weights
        self.restart()

    def write(self, fragment, tensors):
        self.judge.overwritten(self.theta[0], tensors["w000"])
        self.judge.gave_up(self.given_up, tensors["w000"])
        self.given_up = 0.0
        super().write(fragment, tensors)

    def restart(self):
        """Save a checkpoint, and become a new process that has loaded it."""
        if self.core and not self.core.loaded:  # it has written no newer checkpoint
            self.theta[0].copy_(self.saved_weights)
            self.given_up = 0.0
        elif self.core:
            self.saved_weights = self.theta[0].clone()
            held = self.core.join_state()
            saved = msg.Saved(held.versions, held.pending, held.contents, 0, None, self.link.sizes)
            self.file = {"saved": saved, "state_epoch": self.core.epoch, "step": self.position}
        self.lives, self.core, self.follower = self.lives + 1, None, Follower()
        self.join = msg.Join(
            str(self.index), f"{self.index}-{self.lives}", 0, max_steps=1000, bound=msg.BY_STEPS,
            tensors=(msg.TensorInfo("w000", (2,)),), **self.file,
        )  # fmt: skip
        self.link = LearnerLink(self.join, now=0.0, connect_timeout_s=1e6)

    def take(self, message, payload, now):
        if isinstance(message, msg.Welcome):
            options = {"step": self.join.step, "deltas": payload.algorithm.codec == "auto"}
            self.core = self.core or LearnerCore(self, 1, payload.algorithm, **options)
            self.core.attach(message)
            self.position = self.position if message.position is None else message.position
            if message.resumes:
                self.core.resume(self.join.saved)
            if message.send_initial:
                self.link.contribute(msg.Contribution(msg.Initial(0, 0), self.read(0)))
        elif isinstance(message, msg.Fragment):
            self.core.on_fragment(message, payload)
        elif isinstance(message, msg.Pull):
            self.core.on_pull(message, now)
        elif isinstance(message, msg.Freeze):
            self.core.on_freeze(message, now)
        elif isinstance(message, msg.Closed):
            self.core.on_closed(message.fragment, message.round)
        elif isinstance(message, msg.Verdict):
            self.core.on_verdict(message)
        elif isinstance(message, msg.Clock):
            self.follower.take(message)
        for out in self.core.boundary(now):
            (self.link.contribute if isinstance(out, msg.Contribution) else self.link.say)(out)
        self.link.held = self.core.join_state()

    def step(self, now):
        self.theta[0][self.index] += BATCHES[self.index]
        self.core.stepped(BATCHES[self.index])
        before = self.position
        self.position = self.follower.position(self.core.step, before, 1000)
        if self.position < before:
            self.judge.set_back(self.position, self.theta[0], sum(BATCHES))
        self.follower.may_go_back, clock = False, self.follower.clock
        self.take(None, None, now)
        schedule = {"position": self.position, "clock": clock and (clock.epoch, clock.number)}
        self.link.report(self.link.held, now, step_seconds=1.0, schedule=schedule)


class Run:
    def __init__(self, variant):
        self.config, self.is_delayed = VARIANTS[variant]
        self.under_way = []  # (session, message, weights)
        self.stretch = 2 if self.is_delayed else 1  # of a round, and so of all counts of steps
        self.judge = Judge(10 * self.stretch * sum(BATCHES))
        self.sites = [Site(index, self.judge) for index in (0, 1)]
        self.now, self.saves, self.warnings, self.order = 0.0, [], [], []
        self.core = SyncerCore(self.config, run_id="r", epoch=1)
        self.come_back(0)
        self.come_back(1)
        self.train(LONG)

    def exchange(self):
        is_busy = True
        while is_busy:
            actions = [(None, one) for one in self.core.take()]
            for site in self.sites:
                actions += [(site, one) for one in [*site.link.take(), site.link.next_upload()]]
            is_busy = any([self.carry_out(site, one) or True for site, one in actions if one])

    def carry_out(self, site, action):
        core, now = self.core, self.now
        links = {one.session: one.link for one in self.sites}
        match action:
            case link_.SendToSyncer():
                core.receive(site.session, action.message, now)
            case link_.Deliver():
                if site.core is None and site.file and not action.message.resumes:
                    # A new process gives up its saved weights at its welcome. If the syncer crashes
                    # during the download, `heal` demands a warning that counts their tokens.
                    self.judge.overwritten(site.theta[0], self.theta)
                    site.given_up = float(site.theta[0].sum())
                    site.theta[0].zero_()
                site.take(action.message, action.payload, now)
            case msg.Contribution():
                header = site.link.header(action, VALUES if action.anchor is None else DELTA)
                weights = action.values.get("w000")  # word of an earlier upload has none
                if getattr(header, "bits", 0):  # only its own work
                    weights = weights - action.anchor["w000"]
                self.send(site.session, header, weights)
            case act.Send() if action.session in links:
                links[action.session].receive(action.message, None, now)
            case act.SendFragment() if action.session in links:
                fields = (action.generation, 0, action.version, action.round, action.merged_upto)
                keep = core.rounds.downloads.copies.keeps(core.run.members[action.session[0]], 0)
                kind = partial(msg.Staged, order=action.order) if action.order else msg.Fragment
                message = kind(*fields, VALUES, contents=action.contents, keep=keep)
                self.send(action.session, message, self.theta)
            case act.SetInitial():
                self.theta = action.values["w000"]
                core.initialized(0, now)
            case act.Merge(is_trial=True):
                core.merged(action, act.MergeResult("", None, 0.0), now)
            case act.Merge():
                after = union(
                    upload.values["w000"] + self.theta * bool(upload.header.bits)
                    for upload in action.contributions
                )
                kept = [theta for state, theta in self.saves if "replaced" in state]
                self.judge.merged(self.theta, after, kept, self.warnings)
                self.theta = after
                core.merged(action, act.MergeResult("d", None, 0.0), now)
            case act.WriteCheckpoint():
                self.saves.append((action.state, self.theta))
                core.checkpointed(action.state, now)
            case act.Warn():
                self.warnings.append(action.text)
            case link_.Fail() | link_.Reconnect():
                raise AssertionError(action)

    def send(self, session, message, weights):
        self.under_way.append((session, message, weights))
        if not self.is_delayed:
            self.deliver()

    def deliver(self):
        """What is under way arrives, unless its connection has closed."""
        links = {site.session: site.link for site in self.sites}
        while self.under_way:
            session, message, weights = self.under_way.pop(0)
            if session in links and isinstance(message, msg.Fragment):
                links[session].receive(message, {"w000": weights}, self.now)
            elif session in links:
                self.core.receive(session, message, self.now, {"w000": weights})

    def train(self, steps):
        for _ in range(self.stretch * steps):
            self.now += 1
            self.deliver()
            for site in self.sites:
                if site.core and site.core.loaded:
                    site.step(self.now)
            self.exchange()
            self.core.tick(self.now)
            self.exchange()

    def save(self):
        self.core.request_checkpoint(self.now)
        self.exchange()

    def cut_off(self, index):
        site = self.sites[index]
        self.core.disconnected(site.session, self.now)
        site.session = ""
        site.link.disconnected()
        self.exchange()

    def come_back(self, index):
        site = self.sites[index]
        site.session = f"{index}.{len(self.order)}"
        site.link.connected(self.now)
        self.exchange()

    def evict(self, index):
        self.cut_off(index)
        self.sites[index].restart()

    def crash(self):
        """The syncer is resumed from its last checkpoint, and no site has found it yet."""
        (state, self.theta), epoch = self.saves[-1], self.core.run.epoch + 1
        self.core = SyncerCore(self.config, run_id="r", epoch=epoch, restored=state)
        self.cut_off(0)
        self.cut_off(1)

    def take_over(self):
        del self.saves[1:]
        self.crash()

    def stop(self):
        told = [one for one in self.sites if one.session]
        self.core.stop("stopped", self.now)
        self.exchange()
        for site in told:
            site.restart()
        self.crash()

    def events(self):
        """List what can happen next, without events that would change nothing."""
        run, last = self.core.run, self.order[-1][0] if self.order else "train"
        events = [("cut_off" if one.session else "come_back", one.index) for one in self.sites]
        if last != "train" and any(one.core for one in self.sites):
            events += [("train", LONG)] + [("train", SHORT)] * bool(run.live)  # the second merges
        events += [("save",)] * (run.merges > self.saves[-1][0]["merges"])
        events += [("evict", 0)] * bool(self.sites[0].core)
        if run.members:
            events += [("crash",), ("stop",)] + [("take_over",)] * (len(self.saves) > 1)
        return events

    def heal(self):
        """Both sites return, the small one first. The model then has the best weights' tokens."""
        self.order.append(("heal",))
        best = max(one.sum() for one in (self.theta, *(site.theta[0] for site in self.sites)))
        for index in (1, 0):
            if not self.sites[index].session:
                self.come_back(index)
                self.train(SHORT)
        self.train(SHORT)
        merges = self.core.run.merges
        self.train(SHORT)
        assert self.core.run.merges > merges and self.theta.sum() >= best, (self.theta, best)
        self.judge.ended(self.warnings)
        assert self.theta.sum() >= 0.8 * self.core.run.progress * BATCHES[0] - self.judge.usual
        self.judge.counted(self.core.run.tokens_merged, self.theta)
        least_step = sum(BATCHES) if self.config.budget_tokens else 0  # else it is judged above
        for site in self.sites:
            self.judge.scheduled(site.position, self.theta, least_step, sum(BATCHES))

    def copied(self):
        """Copy all but what never changes."""
        run = self.core.run
        fixed = [*self.saves, self.config, run.config, run.config.algorithm, run.layout]
        fixed += [one.join for one in (*self.sites, *run.members.values())]
        fixed += [part for one in self.sites for part in (one.link.config, one.link._settings)]
        return copy.deepcopy(self, {id(one): one for one in fixed})


def try_orders(run, length):
    """Play every order of up to so many further events, and return their number."""
    count = 1
    for name, *arguments in run.events() if length else ():
        later = run.copied()
        later.order.append((name, *arguments))
        play(later, name, *arguments)
        count += try_orders(later, length - 1)
    play(run, "heal")
    return count


def play(run, name, *arguments):
    try:
        getattr(run, name)(*arguments)
    except AssertionError as error:
        error.add_note(f"after {run.order}")
        raise


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("length", "least"), [(2, 40), pytest.param(4, 1400, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("variant", VARIANTS)
def test_the_model_keeps_its_tokens_in_every_order(variant, length, least):
    assert try_orders(Run(variant), length) > least


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_crash_during_a_restarted_learners_download_names_what_is_lost(has_saved):
    run = Run("delayed")
    run.cut_off(1)
    run.train(2 * LONG)
    if has_saved:
        run.save()
    else:
        del run.saves[1:]
    run.evict(0)
    run.come_back(0)
    run.crash()
    run.heal()
    assert ("learner 0 had given up" in str(run.warnings)) != has_saved, run.warnings


def test_that_warning_ends_when_another_learner_brings_the_training_back():
    run = Run("delayed")
    run.evict(0)
    run.come_back(0)
    run.take_over()
    run.come_back(0)
    assert "had given up" in str(run.core.status(run.now)["warnings"])
    run.heal()
    assert "had given up" not in str(run.core.status(run.now)["warnings"])


def test_no_schedule_goes_back_to_a_small_source_while_a_richer_survivor_waits_its_turn():
    run = Run("delayed")
    run.cut_off(0)
    run.train(LONG)
    run.come_back(0)
    run.crash()
    reached = run.sites[0].position
    run.heal()
    assert run.sites[0].position >= reached + 3 * SHORT


if __name__ == "__main__":
    for variant in VARIANTS:
        print(variant, try_orders(Run(variant), int(sys.argv[1])), "orders")
