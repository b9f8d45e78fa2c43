"""Lightning scripts whose training depends on steps and epochs. None knows of dd_lightning.

Each runs alone or as a learner of `virtual_scripts.py`, and notes the state of every step.
"""

from __future__ import annotations

import copy
import math
import tempfile
from typing import NamedTuple

import lightning.pytorch as pl
import torch
from lightning.pytorch import callbacks
from torch import nn
from torch.optim import lr_scheduler as lrs
from torch.utils.data import DataLoader

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.trainers import QUIET

EPOCHS, BATCHES, RATE = 6, 12, 3e-3
STEPS = EPOCHS * BATCHES


class Noted(NamedTuple):
    """What a step has trained with."""

    global_step: int
    epoch: int
    batch: int
    rates: list[float]
    trained: list[bool]
    phase: object


class Habit(pl.LightningModule):
    """One process of a script. Subclasses add a habit.

    Args:
        machine: of a learner; None for a plain run.
        resumes: whether a restart has a checkpoint.
    """

    options = {"max_epochs": EPOCHS}  # noqa: RUF012 (nobody changes it)
    phase = None

    def __init__(self, machine=None, resumes=False):
        super().__init__()
        torch.manual_seed(0)
        self.backbone = nn.Sequential(nn.Linear(3, 8), nn.Tanh())
        self.head = nn.Linear(8, 1)
        self.machine, self.resumes = machine, resumes
        self.rates = []  # for each step: its position, the run's position, and a `Noted`
        self.events = []

    def __getstate__(self):
        return super().__getstate__() | {"machine": None}

    @property
    def made(self):
        return len(self.rates)

    def make_callbacks(self, folder):
        return []

    def run(self):
        options = QUIET | {"limit_val_batches": 2} | self.options
        if self.machine is not None:
            options["strategy"] = DecoupledDiLoCoStrategy(**self.machine.options)
        has_file = self.resumes and self.machine.checkpoint.exists()
        with tempfile.TemporaryDirectory() as folder:
            self.extras = self.make_callbacks(folder)
            saves = any(isinstance(extra, callbacks.Checkpoint) for extra in self.extras)
            trainer = pl.Trainer(**options | {"enable_checkpointing": saves}, callbacks=self.extras)
            trainer.fit(self, ckpt_path=self.machine.checkpoint if has_file else None)
        return self

    def batches_of_an_epoch(self):
        return BATCHES

    def train_dataloader(self):
        """An epoch is divided among the two learners, as among DDP's ranks."""
        rows = 4 * self.batches_of_an_epoch() * (1 if self.machine is None else 2)
        data = torch.randn(rows, 3, generator=torch.Generator().manual_seed(rows))
        return DataLoader(data, 4, shuffle=True)

    def val_dataloader(self):
        return DataLoader(torch.ones(8, 3), 4)

    def loss(self, batch):
        return (self.head(self.backbone(batch)) - batch.sin().sum(1, keepdim=True)).square().mean()

    def training_step(self, batch, index):
        return self.loss(batch)

    def validation_step(self, batch, _):
        self.log("val_loss", self.loss(batch))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), RATE)

    def on_before_backward(self, loss):
        strategy = self.trainer.strategy
        is_within_step = self.trainer.fit_loop._should_accumulate() or "step" in self.events
        if getattr(strategy, "is_idle", False) or is_within_step:
            return
        self.events.append("step")
        rates = [group["lr"] for own in self.trainer.optimizers for group in own.param_groups]
        trained = [parameter.requires_grad for parameter in self.parameters()]
        index = self.trainer.fit_loop.batch_idx
        noted = Noted(self.global_step, self.current_epoch, index, rates, trained, self.phase)
        if self.machine is None:
            self.rates.append((self.made, self.made, noted))
        else:
            self.rates.append((strategy.schedule_step, strategy._learner.read_position(), noted))

    def on_train_batch_end(self, *_):
        if "step" in self.events:
            self.events.remove("step")
            save = self.trainer.save_checkpoint if self.resumes else lambda path: path.touch()
            if self.machine is not None:
                self.machine.after_step(None if self.trainer.is_last_batch else save)


def scheduled(make, interval, **options):
    class Scheduled(Habit):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return [optimizer], [
                {"scheduler": make(optimizer, self.trainer), "interval": interval, **options}
            ]

    return Scheduled


class RateByGlobalStep(Habit):
    options = {"max_steps": STEPS}  # noqa: RUF012

    def optimizer_step(self, epoch, index, optimizer, closure):
        for group in optimizer.param_groups:
            group["lr"] = RATE * (1 + math.cos(math.pi * self.global_step / STEPS)) / 2
        optimizer.step(closure=closure)


class RateByFractionOfEpoch(Habit):
    def on_train_batch_start(self, batch, index):
        epoch = self.current_epoch + index / self.trainer.num_training_batches
        self.trainer.optimizers[0].param_groups[0]["lr"] = RATE * (1 - epoch / EPOCHS)


class HalvesEachEpoch(Habit):
    def on_train_epoch_end(self):
        self.trainer.optimizers[0].param_groups[0]["lr"] /= 2


class FadesALossIn(Habit):
    def on_train_epoch_start(self):
        self.phase = min(1.0, self.current_epoch / 4)

    def on_train_start(self):
        self.on_train_epoch_start()


class AnnealsInBuffers(Habit):
    """Its schedules are buffers, so that checkpoints have them."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.register_buffer("beta", torch.tensor(0.0))
        self.register_buffer("temperatures", torch.ones(2))
        self.register_buffer("validations", torch.tensor(0))

    def on_train_epoch_start(self):
        self.temperatures = 0.5 * self.temperatures

    def on_validation_epoch_end(self):
        self.validations += not self.trainer.sanity_checking

    def on_train_epoch_end(self):
        self.beta += 0.125

    def training_step(self, batch, index):
        self.phase = [buffer.tolist() for buffer in self.buffers()]
        return self.loss(batch)


class AnnealsByStep(Habit):
    def training_step(self, batch, index):
        self.phase = min(1.0, self.global_step / 40)
        return self.loss(batch) * (1 + self.phase)


class UnfreezesInOneEpoch(Habit):
    def on_fit_start(self):
        self.backbone.requires_grad_(False)

    def on_train_epoch_start(self):
        if self.current_epoch + 1 == 3:
            self.backbone.requires_grad_(True)


class SecondPhaseAfterValidation(Habit):
    def on_fit_start(self):
        self.phase = 1 + (self.trainer.ckpt_path is not None)

    def on_validation_end(self):
        if self.current_epoch == 1:
            self.phase = 2


class NewOptimizer(scheduled(lambda own, _: lrs.ExponentialLR(own, 0.98), "step")):
    def on_train_epoch_start(self):
        if self.current_epoch == 2:
            self.trainer.strategy.setup_optimizers(self.trainer)


class StacksItsOutputs(Habit):
    def on_train_start(self):
        self.outputs = []

    def training_step(self, batch, index):
        self.outputs.append(self.loss(batch))
        return self.outputs[-1]

    def on_train_epoch_end(self):
        self.log("mean", torch.stack(self.outputs).mean())
        self.outputs.clear()


class Finetuning(scheduled(lambda own, _: lrs.StepLR(own, 2, 0.5), "epoch")):
    def make_callbacks(self, folder):
        return [callbacks.BackboneFinetuning(2, train_bn=False)]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.head.parameters(), RATE)
        return [optimizer], [lrs.StepLR(optimizer, 2, 0.5)]


class Averaging(scheduled(lambda own, _: lrs.ExponentialLR(own, 0.8), "epoch")):
    def make_callbacks(self, folder):
        return [callbacks.StochasticWeightAveraging(RATE / 2, 3, annealing_epochs=2, device=None)]

    def training_step(self, batch, index):
        self.phase = int(self.extras[0].n_averaged or 0)
        return self.loss(batch)


class AveragingWithBatchNorm(Averaging):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.backbone.append(nn.BatchNorm1d(8))

    def on_train_end(self):
        self.events.append(("statistics", int(self.backbone[2].num_batches_tracked) >= BATCHES))


class Pruning(Habit):
    def make_callbacks(self, folder):
        where = [(self.backbone[0], "weight")]
        options = {"use_lottery_ticket_hypothesis": False, "make_pruning_permanent": False}
        return [callbacks.ModelPruning("l1_unstructured", where, amount=0.1, **options)]

    def training_step(self, batch, index):
        self.phase = int((self.backbone[0].weight == 0).sum())
        return self.loss(batch)


class AccumulationRamp(scheduled(lambda own, _: lrs.ExponentialLR(own, 0.98), "step")):
    def make_callbacks(self, folder):
        return [callbacks.GradientAccumulationScheduler({0: 1, 4: 2})]


class Accumulates(scheduled(lambda own, _: lrs.ExponentialLR(own, 0.98), "step", frequency=2)):
    options = {"max_epochs": EPOCHS, "accumulate_grad_batches": 3}  # noqa: RUF012

    def batches_of_an_epoch(self):
        return 3 * BATCHES - 1


class Curriculum(scheduled(lambda own, _: lrs.ExponentialLR(own, 0.8), "epoch")):
    options = {"max_epochs": EPOCHS, "reload_dataloaders_every_n_epochs": 1}  # noqa: RUF012

    def batches_of_an_epoch(self):
        return BATCHES + 2 * min(3, self.current_epoch)


class StopsOnAPlateau(Habit):
    """Its metric improves in each epoch that was trained, so nothing may stop or lower the rate."""

    def make_callbacks(self, folder):
        return [callbacks.EarlyStopping("score", patience=1)]

    def validation_step(self, batch, _):
        is_missed = getattr(self.trainer.strategy, "is_idle", False) and not self.rates
        self.log("score", 100.0 if is_missed else -float(self.current_epoch))


class WarmUpByHand(Habit):
    """The warm-up of Lightning's manual, after which a scheduler goes on from the last rate."""

    def optimizer_step(self, epoch, index, optimizer, closure):
        optimizer.step(closure=closure)
        if self.global_step < 17:
            optimizer.param_groups[0]["lr"] = RATE * (self.global_step + 1) / 17

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [lrs.StepLR(optimizer, 2, 0.5)]


class Gan(Habit):
    """Two optimizers step in each batch. One rate falls with each step, and one with each epoch."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.automatic_optimization = False

    def configure_optimizers(self):
        parts = [torch.optim.Adam(part.parameters(), RATE) for part in (self.head, self.backbone)]
        return parts, [lrs.ExponentialLR(parts[0], 0.98), lrs.ExponentialLR(parts[1], 0.7)]

    def training_step(self, batch, index):
        self.phase = self.global_step >= 60  # the discriminator begins
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward(self.loss(batch))
            optimizer.step()
        by_step, by_epoch = self.lr_schedulers()
        by_step.step()
        if self.trainer.is_last_batch:
            by_epoch.step()


class GanBySteps(Gan):
    options = {"max_steps": 2 * STEPS}  # noqa: RUF012


class GanWithCritic(Gan):
    """The generator and its scheduler step in every third batch."""

    def training_step(self, batch, index):
        for optimizer in self.optimizers()[: 1 + (index % 3 == 0)]:
            optimizer.zero_grad()
            self.manual_backward(self.loss(batch))
            optimizer.step()
        if index % 3 == 0:
            self.lr_schedulers()[0].step()


class Intervals(Habit):
    """Notes all that is due at an interval of steps."""

    options = {"max_steps": STEPS, "val_check_interval": 16, "check_val_every_n_epoch": None}  # noqa: RUF012

    def batches_of_an_epoch(self):
        return STEPS

    def make_callbacks(self, folder):
        return [callbacks.ModelCheckpoint(folder, every_n_train_steps=24, save_top_k=-1)]

    def training_step(self, batch, index):
        for shift in (0, 1):
            if (self.global_step + shift) % 10 == 0 and self.global_step < STEPS - 10:
                self.events.append((f"ten {shift}", self.global_step))
        return self.loss(batch)

    def on_validation_end(self):
        self.events.append(("validation", self.global_step))

    def on_save_checkpoint(self, _):
        self.events.append(("save", self.global_step))


class Copies(Habit):
    """Keeps a fixed reference, and two averages of its network."""

    def on_train_start(self):
        self.reference = [copy.deepcopy(self.head)]
        self.average = [copy.deepcopy(self.head)]
        self.shadow = {name: value.detach().clone() for name, value in self.named_parameters()}

    @torch.no_grad()
    def on_train_batch_end(self, *arguments):
        self.average[0].weight.data.lerp_(self.head.weight, 0.001)
        for name, value in self.named_parameters():
            self.shadow[name].lerp_(value, 0.001)
        super().on_train_batch_end(*arguments)


class LightningsAverage(Habit):
    def make_callbacks(self, folder):
        return [callbacks.EMAWeightAveraging(decay=0.9)]

    def training_step(self, batch, index):
        """The average must have been updated in the last step, also after a rollback."""
        behind = self.global_step - self.extras[0]._latest_update_step
        self.phase = behind >= 0
        return self.loss(batch)


HABITS = {
    "cosine by epoch": scheduled(
        lambda own, trainer: lrs.CosineAnnealingLR(own, trainer.max_epochs), "epoch"
    ),
    "one cycle": scheduled(
        lambda own, trainer: lrs.OneCycleLR(own, RATE, trainer.estimated_stepping_batches), "step"
    ),
    "warm-up and decay": scheduled(
        lambda own, _: lrs.SequentialLR(
            own, [lrs.LinearLR(own, 0.1, total_iters=9), lrs.CosineAnnealingLR(own, 70)], [9]
        ),
        "step",
    ),
    "every second epoch": scheduled(lambda own, _: lrs.StepLR(own, 1, 0.5), "epoch", frequency=2),
    "rate by global_step": RateByGlobalStep,
    "rate by fraction of epoch": RateByFractionOfEpoch,
    "halves each epoch": HalvesEachEpoch,
    "fades a loss in": FadesALossIn,
    "anneals in buffers": AnnealsInBuffers,
    "anneals by step": AnnealsByStep,
    "unfreezes in one epoch": UnfreezesInOneEpoch,
    "second phase after validation": SecondPhaseAfterValidation,
    "new optimizer": NewOptimizer,
    "stacks its outputs": StacksItsOutputs,
    "BackboneFinetuning": Finetuning,
    "StochasticWeightAveraging": Averaging,
    "averaging with BatchNorm": AveragingWithBatchNorm,
    "GradientAccumulationScheduler": AccumulationRamp,
    "accumulates": Accumulates,
    "curriculum": Curriculum,
    "EarlyStopping": StopsOnAPlateau,
    "GAN by epochs": Gan,
    "GAN with a critic": GanWithCritic,
    "GAN by steps": GanBySteps,
    "EMAWeightAveraging": LightningsAverage,
}
