"""The learner core against the syncer's accounts, under loss, repetition and reordering."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from dd_lightning.protocol.accounts import Account
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.messages import (
    HELD,
    Applied,
    Contribution,
    ContributionHeader,
    Fragment,
    Payload,
    Pull,
)
from tests.draws import examples

pytestmark = pytest.mark.property
EMPTY = Payload(codec="none", kind="values", parts=(), num_bytes=0, digest="")


class Scalar:
    """θ counts the learner's own work, so that it can be read back from the values."""

    def __init__(self):
        self.theta = torch.zeros(1, dtype=torch.float64)

    def own(self, fragment):
        return self.read(fragment)

    def near(self, tensors):
        return tensors

    kept = near

    def read(self, fragment):
        return {"p": self.theta.clone()}

    def write(self, fragment, tensors):
        self.theta.copy_(tensors["p"])

    def dtypes(self, names):
        return [torch.float64 for _ in names]


class Fleet:
    """One learner, one fragment, and as much of a syncer as decides merges and books them."""

    def __init__(self, mode, alpha):
        self.values = Scalar()
        # H = 15: under `auto` up to 3 steps are overwritten, more are rebased
        algorithm = AlgorithmConfig(sync_every=15, apply=mode, mix_alpha=alpha)
        self.core = LearnerCore(self.values, 1, algorithm, epoch=1)
        self.account = Account("0", "a", 1)
        self.version, self.round, self.open = (1, 0), 0, False
        self.contribution = None
        self.theta, self.pulls, self.fragments = 0.0, [], []
        self.merged_upto = None
        self.losses = 0
        self.publish((1, 0))
        self.deliver(0)
        self.boundary()

    def publish(self, round_):
        self.fragments.append((self.version, round_, self.merged_upto, self.theta))

    def deliver(self, which):
        if self.fragments:
            version, round_, upto, theta = self.fragments[which % len(self.fragments)]
            message = Fragment(
                generation=1,
                fragment=0,
                version=version,
                round=round_,
                merged_upto=upto,
                payload=EMPTY,
            )
            self.core.on_fragment(message, {"p": torch.tensor([theta], dtype=torch.float64)})

    def step(self, tokens):
        self.values.theta += tokens  # one unit of θ per token
        self.core.stepped(tokens)

    def ask(self, held):
        if not self.open:
            self.round, self.open, self.contribution = self.round + 1, True, None
            base = HELD if held else self.version
            self.pulls.append((self.round, base, self.merged_upto))

    def deliver_pull(self, which):
        if self.pulls:
            number, base, upto = self.pulls[which % len(self.pulls)]
            self.core.on_pull(
                Pull(generation=1, epoch=1, round=number, fragment=0, base=base, merged_upto=upto),
                0.0,
            )

    def boundary(self):
        for action in self.core.boundary(0.0):
            if isinstance(action, Contribution):
                if not isinstance(action.header, ContributionHeader):
                    continue  # only word of one that was sent before
                if self.open and action.header.key == (1, self.round):
                    self.contribution = action
            elif isinstance(action, Applied):
                self.account.advance(0, action.odometer - action.tokens, "", lambda *_: None)
        self.account.saw(self.core.odometer)
        self.check()

    def merge(self, with_it):
        if not self.open:
            return
        self.open = False
        if with_it and self.contribution is not None:
            s = self.contribution.header
            assert not self.account.overlaps(0, s.odometer, s.tokens)
            self.account.merge(0, (1, self.round), s.odometer, s.tokens, lambda *_: None)
            self.merged_upto = (1, self.round)
        self.version = (1, self.version[1] + 1)
        self.theta += 1000.0
        self.publish((1, self.round))

    def check(self):
        account, (pending,) = self.account, self.core.join_state().pending
        figures = account.figures(0)
        assert sum(figures[k] for k in ("merged", "lost", "pending")) == figures["processed"]
        unheard = self.core.fragments[0].last_sent
        if unheard is None or self.merged_upto != unheard.header.key:
            assert self.core.odometer - pending[1] == account.settled(0)
        assert (pending[0] == 0) == (pending[1] == 0)


TOKENS = st.integers(1, 9)
WHICH = st.integers(-3, 3)
EVENTS = st.one_of(
    st.tuples(st.just("step"), TOKENS),
    st.tuples(st.just("ask"), st.booleans()),
    st.tuples(st.just("deliver_pull"), WHICH),
    st.tuples(st.just("boundary")),
    st.tuples(st.just("merge"), st.booleans()),
    st.tuples(st.just("deliver"), WHICH),
)


@pytest.mark.parametrize(
    ("mode", "alpha"),
    [("overwrite", 0.0), ("auto", 0.0), ("rebase", 0.0), ("mix", 0.3), ("mix", 1.0)],
)
@settings(max_examples=examples(150), deadline=None)
@given(events=st.lists(EVENTS, max_size=60))
def test_odometer_minus_c_is_what_the_syncer_has_settled(mode, alpha, events):
    fleet = Fleet(mode, alpha)
    for name, *arguments in events:
        getattr(fleet, name)(*arguments)
        if name == "step":
            fleet.boundary()


@pytest.mark.parametrize("mode", ["overwrite", "auto", "rebase"])
@settings(max_examples=examples(150), deadline=None)
@given(events=st.lists(EVENTS, max_size=60))
def test_a_learner_holds_the_global_values_and_its_own_pending_work(mode, events):
    fleet = Fleet(mode, 0.0)
    for name, *arguments in events:
        if name == "ask" and mode != "rebase":
            arguments = [False]  # who is asked as it stands gets no new version before it answers
        getattr(fleet, name)(*arguments)
        fleet.boundary()
    if mode == "rebase":
        assert fleet.account.lost == [0]
    fleet.ask(False)
    fleet.merge(False)
    fleet.deliver(-1)
    fleet.boundary()
    (pending,) = fleet.core.join_state().pending
    # what was merged stands in Θ (which this model leaves out), the rest is on top of it
    assert fleet.values.theta.item() == fleet.theta + pending[1]
    assert fleet.core.odometer == fleet.account.merged[0] + fleet.account.lost[0] + pending[1]


def test_auto_overwrites_a_few_steps_and_rebases_many():
    fleet = Fleet("auto", 0.5)
    core, values = fleet.core, fleet.values

    def take(version, round_, merged_upto):
        fleet.fragments = [((1, version), (1, round_), merged_upto, 1000.0 * version)]
        fleet.deliver(0)
        core.boundary(0.0)

    take(1, 1, None)
    fleet.step(1)
    pull = Pull(generation=1, epoch=1, round=3, fragment=0, base=HELD, merged_upto=None)
    core.on_pull(pull, 0.0)
    core.boundary(0.0)
    fleet.step(1)
    take(2, 3, (1, 3))  # a single step since the upload: overwritten
    assert values.theta.item() == 2000
    fleet.step(1)
    core.on_pull(Pull(generation=1, epoch=1, round=4, fragment=0, base=HELD, merged_upto=None), 0.0)
    core.boundary(0.0)
    for _ in range(4):
        fleet.step(1)
    take(3, 4, (1, 4))  # more than H/5 steps: kept, without the one that was merged
    assert values.theta.item() == 3004
    take(4, 5, (1, 4))  # a merge that went without this learner
    assert values.theta.item() == 4000


@pytest.mark.parametrize(("has_ours", "kept"), [(True, 5), (False, 0)])
def test_auto_rebases_only_on_a_merge_that_has_the_learners_upload(has_ours, kept):
    fleet = Fleet("auto", 0.0)
    fleet.step(1)
    fleet.ask(False)
    fleet.deliver_pull(-1)
    fleet.boundary()
    fleet.merge(True)
    for _ in range(5):
        fleet.step(1)
    if not has_ours:  # a second merge overtakes the first
        fleet.ask(False)
        fleet.merge(False)
    fleet.deliver(-1)
    fleet.boundary()
    assert fleet.values.theta.item() == fleet.theta + kept
