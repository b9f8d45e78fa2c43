"""A script changes its course as it does alone, also in a learner that is slow, late or fast."""

import functools

import pytest
import torch
from lightning.pytorch import Callback

from tests.learner.clock.test_habits import check, last_training, plain_run, play  # noqa: F401
from tests.support.habits import STEPS, Gan, Habit
from tests.support.virtual_scripts import Events

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended"),
]


class Unfreezes(Habit):
    def on_fit_start(self):
        self.backbone.requires_grad_(False)

    def on_train_batch_start(self, *_):
        if self.global_step == 17:
            self.backbone.requires_grad_(True)


class InOneLongEpoch(Unfreezes):
    def batches_of_an_epoch(self):
        return STEPS

    options = {"max_epochs": 1}  # noqa: RUF012


class ChangesItsLoss(Habit):
    """It shows its second test only in its second phase."""

    def training_step(self, batch, index):
        if self.phase is None and self.global_step + 1 in (15, 900):
            self.phase = "second"
        elif self.phase == "second" and self.global_step == 0.375 * STEPS:
            self.phase = "third"
        return self.loss(batch)


class WarmsAWeightUp(Habit):
    def training_step(self, batch, index):
        if self.global_step < 18:
            self.phase = (self.global_step + 1) / 18
        return self.loss(batch) * self.phase


class CutsItsRate(Habit):
    def make_callbacks(self, folder):
        class Cuts(Callback):
            def on_train_batch_end(self, trainer, *_):
                if trainer.global_step in [16, 29]:
                    trainer.optimizers[0].param_groups[0]["lr"] /= 4

        return [Cuts()]


class Accumulates(Habit):
    """Only a step's last batch runs the first hook, and each of its batches runs the second."""

    options = {"max_epochs": 2, "accumulate_grad_batches": 2}  # noqa: RUF012
    phase = 0

    def batches_of_an_epoch(self):
        return STEPS

    def on_before_optimizer_step(self, optimizer):
        if self.global_step in (17, 27, 53):
            optimizer.param_groups[0]["lr"] /= 4

    def on_train_batch_start(self, *_):
        self.phase += self.global_step == 23


class GanWithAStart(Gan):
    has_begun = False

    def on_train_batch_start(self, *_):
        self.has_begun |= self.global_step == 54

    def on_before_backward(self, loss):
        self.phase = self.has_begun
        super().on_before_backward(loss)


SCRIPTS = [Unfreezes, InOneLongEpoch, ChangesItsLoss, WarmsAWeightUp, CutsItsRate]
SCRIPTS += [Accumulates, GanWithAStart]
EVENTS = {
    "slow": Events(slowness=3.0),
    "late": Events(late_by=40),
    "resumed": Events(restart_at=5, away=35),
    "rolled back": Events(rollback=(60, 45)),
}
QUICK = {(ChangesItsLoss, "late"), (InOneLongEpoch, "resumed"), (Accumulates, "late")}


@pytest.mark.parametrize(
    ("script", "event"),
    [
        pytest.param(script, event, marks=() if (script, event) in QUICK else pytest.mark.slow)
        for script in SCRIPTS
        for event in EVENTS
    ],
)
def test_each_step_is_in_the_phase_of_a_plain_run(play, script, event):  # noqa: F811
    run = play(functools.partial(script, resumes=event == "resumed"), EVENTS[event])
    check(run, plain_run(script))


@pytest.mark.parametrize("event", ["late", "resumed"])
def test_a_missed_milestone_does_not_change_the_runs_weights_again(play, event):  # noqa: F811
    class Shifts(InOneLongEpoch):
        def training_step(self, batch, index):
            if self.global_step == 17 and self.machine.index:
                self.head.bias.data.add_(100)
                self.events.append("shifted")
            self.phase = self.head.bias.item()
            return self.loss(batch)

    run = play(functools.partial(Shifts, resumes=event == "resumed"), EVENTS[event])
    assert last_training(run, 1).events == ["shifted"]
    assert all(abs(noted.phase) < 1 for index in (0, 1) for _, _, noted in run.rates(index))


@pytest.mark.parametrize("slowness", [2.0, 3.0])
def test_a_slow_learner_makes_the_steps_of_any_long_interval(play, slowness):  # noqa: F811
    class Often(Habit):
        options = {"max_steps": 200}  # noqa: RUF012

        def batches_of_an_epoch(self):
            return 200

        def on_train_batch_start(self, *_):
            if self.global_step % 47 == 46:
                self.events.append(self.global_step)

        def on_train_batch_end(self, *arguments):
            if not self.global_step % 32:
                self.trainer.optimizers[0].param_groups[0]["weight_decay"] /= 2
                self.events.append(self.global_step)
            super().on_train_batch_end(*arguments)

    run = play(Often, Events(slowness))
    assert len(run.rates(1)) < 120
    assert last_training(run, 1).events == plain_run(Often).events


class AddsUp(Habit):
    """None of its hooks may act twice, however it tests the step."""

    phase = 0

    def on_fit_start(self):
        self.backbone.requires_grad_(False)
        self.register_buffer("weight", torch.zeros(()), persistent=False)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.head.parameters(), 1e-3)

    def on_train_batch_start(self, *_):
        self.last_step = self.global_step
        if self.global_step in {17, 18, 41}:
            self.phase += 1
        if self.global_step == 30:
            self.backbone.requires_grad_(True)
            self.trainer.optimizers[0].add_param_group({"params": self.backbone.parameters()})

    def on_train_batch_end(self, *arguments):
        if self.global_step % 25 == 0:
            self.trainer.optimizers[0].param_groups[0]["lr"] /= 2
        if self.global_step == 57:
            self.weight += 1
        super().on_train_batch_end(*arguments)


@pytest.mark.parametrize("slowness", [0.3, 0.7])
def test_a_fast_learner_changes_its_course_once(play, slowness):  # noqa: F811
    run, plain = play(AddsUp, Events(slowness)), plain_run(AddsUp)
    assert len(run.rates(1)) > 0.8 * STEPS / slowness
    assert all(noted == plain.rates[step][2] for step, _, noted in run.rates(1))
    assert last_training(run, 1).weight == plain.weight
    assert last_training(run, 1).trainer.global_step == STEPS


def test_a_bound_that_keeps_moving_does_not_keep_a_learner_idle(play):  # noqa: F811
    class Logs(Habit):
        options = {"max_steps": 300}  # noqa: RUF012
        due = 0

        def batches_of_an_epoch(self):
            return 300

        def training_step(self, batch, index):
            self.events.append(self.trainer.strategy.is_idle)
            if self.global_step >= self.due:
                self.due = self.global_step + 5
            return self.loss(batch)

    late = last_training(play(Logs, Events(late_by=250)), 1)
    assert late.events.count(True) < 50 and late.events.count(False) > 20


def test_a_step_that_the_script_has_kept_loads_as_plain_weights(play):  # noqa: F811
    class Keeps(Habit):
        def on_train_batch_start(self, *_):
            self.events.append((self.global_step, "began"))

        def on_save_checkpoint(self, checkpoint):
            checkpoint["history"] = self.events

        def on_train_end(self):
            self.trainer.save_checkpoint(self.machine.checkpoint)

    late = last_training(play(Keeps, Events(late_by=40)), 1)
    assert torch.load(late.machine.checkpoint, weights_only=True)["history"] == late.events
