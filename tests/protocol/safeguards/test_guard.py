"""What the guard refuses, and what it lets pass: on made-up sizes, and in real merges."""

from __future__ import annotations

import dataclasses
import math

import pytest
import torch
from torch import nn

from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.actions import SendFragment
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.safeguards.guard import Guard, Measured
from tests.syncer_jobs import config_of, contribution, job, module_of, module_with

pytestmark = pytest.mark.unit
USUAL = 1e-3


def judged(guard, *round_, fragment=0, can_defer=True):
    """Reasons by learner. A number stands for an update of so many times the usual size."""
    round_ = [
        one if isinstance(one, Measured) else Measured(str(index), one * USUAL)
        for index, one in enumerate(round_)
    ]
    found = guard.judge(fragment, round_, lambda _: 0.1, can_defer)
    if sound := [one for one in round_ if one.learner not in found]:
        guard.remember(fragment, sound)
    return {learner: finding.reason for learner, finding in found.items()}


@pytest.fixture
def guard():
    made = Guard(10.0)
    for _ in range(4):
        assert not judged(made, 1, 1)
    return made


@pytest.mark.parametrize("learners", [2, 3, 8])
@pytest.mark.parametrize(
    ("size", "reason"), [(20, "norm"), (1e37, "norm"), (math.nan, "non-finite")]
)
def test_an_outlier_is_refused_and_its_peers_are_not(guard, learners, size, reason):
    assert judged(guard, size, *[1] * (learners - 1)) == {"0": reason}


def test_alone_in_its_round_it_waits_for_a_peer_unless_it_dwarfs_the_weights(guard):
    assert judged(guard, 50) == {"0": "deferred"}
    assert judged(guard, 1e4) == judged(guard, 1e4, can_defer=False) == {"0": "norm"}
    assert not judged(guard, 50, can_defer=False)  # the only learner: its schedule is the run's


def test_what_all_do_together_is_no_outlier(guard):
    assert not judged(guard, 100, 80)


def test_a_schedule_may_restart_at_one_learner_first(guard):
    for cycle in range(20):
        assert not judged(guard, 0.5**cycle, 0.5**cycle)
    assert not judged(guard, 1) and not judged(guard, 1, 1e-6)


def test_a_schedule_explains_as_much_as_it_has_raised_the_rate():
    def at(factor, size, span=1):
        return Measured(str(factor), size * USUAL, span, rate_factor=factor)

    guard = Guard(5.0)
    for _ in range(4):
        judged(guard, at(0.01, 1))
    for _ in range(10):  # however long the other one takes to get there
        assert not judged(guard, at(0.34, 34), at(0.01, 1))
    assert not judged(guard, at(0.34, 4 * 34, span=4), at(0.01, 1))
    assert judged(guard, at(0.02, 34), at(0.01, 1)) == {"0.02": "norm"}
    assert judged(guard, at(1e6, 1e4), at(0.01, 1)) == {"1000000.0": "norm"}  # above the weights


def test_steps_are_allowed_for(guard):
    assert not judged(guard, Measured("away", 40 * USUAL, span=40), Measured("slow", 1e-5, 0.04))


def test_one_of_two_that_diverges_slowly_does_not_raise_its_own_bound(guard):
    assert [bool(judged(guard, 2**cycle, 1)) for cycle in range(5)] == [False] * 4 + [True]


def test_a_fragment_that_rested_may_begin_to_move_at_one_learner(guard):
    for _ in range(4):
        judged(guard, 1e-5, 1e-5, fragment=1)
    assert not judged(guard, 1, 1e-5, fragment=1)


def test_buffers_may_differ_between_learners_but_not_jump(guard):
    def sends(learner, size):
        return Measured(learner, USUAL, buffers={"var": size})

    assert not judged(guard, sends("a", 1))
    assert judged(guard, sends("a", 1), sends("b", 1e37)) == {"b": "norm"}
    assert not judged(guard, sends("a", 1), sends("b", 500))
    assert judged(guard, sends("a", 1), sends("b", 5e4)) == {"b": "norm"}


@pytest.mark.parametrize(("change", "found"), [(5e-3, {}), (0.1, {"a": "norm"})])
def test_a_layer_that_is_unfrozen_just_before_a_merge_may_move_further_by_the_next(
    guard, change, found
):
    def sends(learner, size):
        return Measured(learner, USUAL, buffers={"layer": size})

    assert not judged(guard, sends("a", 1e-5), sends("slow", 0))
    assert judged(guard, sends("a", change), sends("slow", 0)) == found


def test_the_history_survives_a_restart_and_null_turns_the_guard_off(guard):
    again = Guard(10.0)
    again.load_state_dict(guard.state_dict())
    assert judged(again, 50) == {"0": "deferred"}
    assert judged(Guard(None), 1e9, 1, math.inf) == {"2": "non-finite"}


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_a_run_that_was_rebuilt_from_the_faulty_learner_gets_the_sound_weights(codec):
    module = module_of(config_of(codec=codec))
    sound = module.merger.published[0].values
    faulty = {name: 100 * value for name, value in module.state_dict().items()}
    module = module_with(module.merger.theta.layout, faulty, module.config)
    held = [
        contribution("faulty", 0, {name: faulty[name] for name in sound}, base=(0, 9)),
        contribution("sound", 0, sound, base=(0, 9)),
    ]
    optimizer = module.configure_optimizers()
    trial = dataclasses.replace(job(0, (1, 1), *held, reanchor=True), is_trial=True)
    assert module.merger.merge(trial, optimizer).result.rejected == (("faulty", "norm"),)
    merged = module.merger.merge(job(0, (1, 1), held[1], reanchor=True), optimizer)
    torch.testing.assert_close(merged.published.values, sound, rtol=0, atol=0)
    message, _ = merged.published.message(SendFragment("s", 1, 0, (1, 1), (1, 1), None, (1, 0)))
    assert message.since is None


class Healthy(nn.Module):
    """Trainings whose updates are uneven."""

    def __init__(self, kind):
        super().__init__()
        torch.manual_seed(0)
        self.kind = kind
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 8))
        self.heads = nn.ModuleList(nn.Linear(8, 8) for _ in range(2))
        if kind == "lora":
            nn.init.zeros_(self.heads[1].weight)

    def forward(self, learner, step):
        x = torch.randn(16, 8)
        if self.kind == "gan":
            fake, judge = self.body(x), nn.Sequential(self.heads[0], nn.ReLU(), self.heads[1])
            fake = 2 * fake.detach() - fake  # reverses the generator's gradient
            return nn.functional.softplus(torch.cat([judge(fake), -judge(x.sin() + 2)])).mean()
        if self.kind == "unlike data":
            out = self.heads[learner](self.body(x * 20**learner))
        elif self.kind == "lora":
            out = self.body(x).detach() + self.heads[1](self.heads[0](x))
        else:
            is_frozen = self.kind == "unfreezing" and step < 60 + 10 * learner
            out = self.heads[0](self.body(x).detach() if is_frozen else self.body(x))
        return (out - x.sin()).square().mean()


@pytest.mark.parametrize("kind", ["gan", "lora", "unlike data", "unfreezing"])
def test_nothing_is_refused_of_healthy_learners_whose_schedule_warms_up_and_restarts(kind):
    models, config = [Healthy(kind), Healthy(kind)], config_of(fragments=4)
    layout = build_layout(ModelValues(models[0]).infos, config.algorithm)
    module = module_with(layout, models[0].state_dict(), config)
    outer, inner = (
        module.configure_optimizers(),
        [torch.optim.AdamW(m.parameters()) for m in models],
    )
    findings = []
    for step in range(140):
        number, fragment = divmod(step, 4)
        held = []
        for learner, (model, optimizer) in enumerate(zip(models, inner, strict=True)):
            own = step + 2 * learner
            optimizer.param_groups[0]["lr"] = 0.01 * min(own / 20, (1 - own % 100 / 100) ** 3)
            optimizer.zero_grad()
            model(learner, step).backward()
            optimizer.step()
            values = {name: model.state_dict()[name] for name in layout.fragments[fragment]}
            held.append(contribution(str(learner), fragment, values, base=(1, number)))
        round_ = job(fragment, (1, number + 1), *held[step % 3 == 2 :])  # some are rounds of one
        merged = module.merger.merge(dataclasses.replace(round_, can_defer=True), outer)
        findings += [reason for _, reason in merged.result.rejected]
        for model in models:
            model.load_state_dict(merged.published.values, strict=False)
    # The restart goes above any earlier rate. Alone in a round, that may have to wait for a peer.
    assert findings in ([], ["deferred"])
