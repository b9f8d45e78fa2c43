"""A late, slow or fast learner has the learning rate of one that has kept pace with the run."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lrs

from dd_lightning.learner.clock.rates import StepRates
from dd_lightning.learner.clock.schedulers import WatchedSchedule
from dd_lightning.learner.clock.schedules import Schedules

pytestmark = pytest.mark.unit
SCHEDULES = {
    "lambda": lambda opt: lrs.LambdaLR(opt, lambda step: 1 / (1 + step)),
    "cosine": lambda opt: lrs.CosineAnnealingLR(opt, 100),
    "restarts": lambda opt: lrs.CosineAnnealingWarmRestarts(opt, 7, 2),
    "one_cycle": lambda opt: lrs.OneCycleLR(opt, 0.1, total_steps=100),
    "sequential": lambda opt: lrs.SequentialLR(
        opt, [lrs.LinearLR(opt, 0.1, total_iters=5), lrs.CosineAnnealingLR(opt, 90)], [5]
    ),
    "chained": lambda opt: lrs.ChainedScheduler(
        [lrs.ExponentialLR(opt, 0.99), lrs.StepLR(opt, 10)]
    ),
}


class Foreign:
    """A scheduler of another library, without torch's counter."""

    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] *= 1 - 1 / (20 + self.count)


class Loop:
    """A plain loop whose scheduler is stepped after each `period` steps."""

    def __init__(self, make, period=1, restored_at=0, lr=0.05, **options):
        self.weight = nn.Parameter(torch.zeros((), dtype=torch.float64))
        self.optimizer = torch.optim.SGD([self.weight], lr=lr, momentum=0.0)
        self.scheduler, self.period, self.said = make(self.optimizer), period, []
        self.made = self.position = restored_at
        for _ in range(restored_at):
            self.optimizer.step()
            self.scheduler.step()
        schedules = Schedules(
            [WatchedSchedule(self.scheduler)], [self.optimizer], self.said.append, **options
        )
        schedules.begin(restored_at, restored_at)
        self.rates = StepRates([self.optimizer], schedules, lambda: (self.made, self.position))

    def rate_at(self, position):
        self.position, self.weight.grad = position, torch.ones_like(self.weight)
        self.optimizer.step()
        self.made += 1
        if self.made % self.period == 0:
            self.scheduler.step()
        return self.rates.rate


@pytest.mark.parametrize("make", [*SCHEDULES.values(), Foreign], ids=[*SCHEDULES, "foreign"])
@pytest.mark.parametrize("as_tensor", [False, True])
def test_a_schedule_skips_stands_and_goes_back(make, as_tensor):
    loops = [Loop(make, lr=torch.tensor(0.05) if as_tensor else 0.05) for _ in range(2)]
    expected = [loops[0].rate_at(position) for position in range(100)]
    positions = [3, 4, 7, 10, 10, 10, 11, 40, 12, 2, 3, 98, 99, 99, 99]
    assert [loops[1].rate_at(one) for one in positions] == [expected[one] for one in positions]
    assert loops[1].said == []


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_goes_back_behind_the_checkpoint_that_it_was_restored_from(name):
    expected = list(map(Loop(SCHEDULES[name]).rate_at, range(60)))
    restored, positions = Loop(SCHEDULES[name], restored_at=50), [50, 51, 3, 4, 30]
    assert list(map(restored.rate_at, positions)) == [expected[one] for one in positions]


def test_a_scheduler_that_the_loop_steps_by_epoch_is_named_and_follows_from_its_first_step():
    loop = Loop(lambda optimizer: lrs.StepLR(optimizer, 2, 0.1), period=5)
    rates = [loop.rate_at(position) for position in range(12, 32)]
    assert rates[1:5] == [0.05] * 4
    assert rates[5:] == pytest.approx([0.05 * 0.1 ** (one // 10) for one in range(17, 32)])
    assert len(loop.said) == 1 and "StepLR is not stepped with each" in loop.said[0]


def test_a_scheduler_that_watches_a_metric_is_named_once_the_learner_skips():
    loop = Loop(lrs.ReduceLROnPlateau, period=100)
    assert loop.rate_at(0) == 0.05 and loop.said == []
    assert loop.rate_at(10) == loop.rate_at(20) == 0.05
    assert len(loop.said) == 1 and "ReduceLROnPlateau does not follow" in loop.said[0]


@pytest.mark.slow
def test_a_scheduler_of_timm_follows():
    from timm.scheduler import CosineLRScheduler

    loop = Loop(lambda one: CosineLRScheduler(one, 100, t_in_epochs=False), period=1000)
    for position in (0, 1, 50, 50, 20):
        assert loop.rate_at(position) == loop.scheduler._get_lr(position)[0]
        loop.scheduler.step_update(loop.made)


def test_a_cold_optimizer_warms_up_without_changing_the_schedule():
    loop = Loop(lambda optimizer: lrs.ExponentialLR(optimizer, 1.0), lr=1.0)
    loop.rates.warm_up(4)
    assert [loop.rate_at(position) for position in range(5)] == [1.0] * 5
    assert loop.weight.item() == -(0.25 + 0.5 + 0.75 + 1 + 1)


def test_the_guard_hears_of_a_scheduled_rise_but_not_of_a_wrong_rate():
    def make(optimizer):
        return lrs.LinearLR(optimizer, 0.01, total_iters=3)

    for loop in (Loop(make), Loop(make, lr=5.0)):
        loop.rate_at(0), loop.rate_at(1)
        assert loop.rates.factor == pytest.approx(0.34)
        loop.optimizer.param_groups[0]["lr"] *= 100
        loop.rate_at(2)
        assert loop.rates.factor == 1


def test_the_guard_hears_of_a_scheduled_rise_again_after_a_rollback():
    loop, factors = Loop(lambda optimizer: lrs.ConstantLR(optimizer, 0.1, 20)), []
    for position in (19, 20, 20, 5, 20):
        loop.rate_at(position)
        factors.append(loop.rates.factor)
    assert factors == pytest.approx([0.1, 1, 1, 0.1, 1])


@pytest.mark.parametrize("sets_rates", [False, True])
def test_a_rate_that_is_set_by_hand_stands_and_is_named_unless_it_follows(sets_rates):
    loop = Loop(SCHEDULES["lambda"], sets_rates=sets_rates)
    for position in (0, 5, 5, 2):
        loop.optimizer.param_groups[0]["lr"] = rate = 1.0 + loop.made
        assert loop.rate_at(position) == rate
    assert ["by hand" in text for text in loop.said] == [True] * (not sets_rates)


@pytest.mark.parametrize(
    "make",
    [
        lambda optimizer: lrs.OneCycleLR(optimizer, 0.1, total_steps=10),
        lambda optimizer: lrs.MultiplicativeLR(optimizer, ([0.5] * 11).__getitem__),
        lambda optimizer: lrs.LambdaLR(optimizer, [*range(11)].__getitem__),
    ],
)
def test_the_scheduler_of_a_first_phase_waits_at_its_end_for_a_slow_learner(make):
    last = list(map(Loop(make).rate_at, range(10)))[-1]
    slow = Loop(make)
    assert [slow.rate_at(position) for position in (0, 4, 5000, 5004)][2:] == [last, last]
    assert len(slow.said) == 1 and "does not follow" in slow.said[0]
