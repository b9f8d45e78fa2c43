"""Training scripts that are put together from random choices, for three kinds of loop.

A script runs alone or as a learner. Either way it notes the rates of each step by position.
"""

from __future__ import annotations

import copy
import itertools
import pickle
import random
import tempfile
from dataclasses import dataclass
from typing import NamedTuple

import lightning.pytorch as pl
import torch
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import GradientAccumulationScheduler
from torch import nn
from torch.optim import lr_scheduler as lrs

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.trainers import QUIET

STEPS, BATCHES, RATE = 60, 10, 3e-3
SECOND_PHASE = 2  # the epoch in which a script changes its ways
OPTIMIZERS = {
    "adamw": torch.optim.AdamW,
    "sgd": lambda parameters, lr: torch.optim.SGD(parameters, lr, momentum=0.9),
}
SCHEDULERS = {  # of an optimizer, and a function that returns the number of their steps
    "cosine": lambda one, n: lrs.CosineAnnealingLR(one, n()),
    "one_cycle": lambda one, n: lrs.OneCycleLR(one, RATE, n()),
    "linear": lambda one, n: lrs.LambdaLR(one, lambda step: 1 - step / n()),
    "halving": lambda one, n: lrs.StepLR(one, n() // 4, 0.5),
    "warm_up": lambda one, n: lrs.LinearLR(one, 0.01, total_iters=n() // 2),
    "restarts": lambda one, n: lrs.CosineAnnealingWarmRestarts(one, n() // 3),
    "sequential": lambda one, n: lrs.SequentialLR(
        one, [lrs.ConstantLR(one, 0.1, 2), lrs.ExponentialLR(one, 0.95)], [2]
    ),
}
HABITS = {  # the loops in which each can be written
    "new_optimizer": ("trainer", "manual", "fabric", "plain"),
    "new_group": ("trainer", "manual", "fabric", "plain"),
    "rate_by_hand": ("trainer", "manual", "fabric", "plain"),
    "told_epoch": ("trainer", "manual", "fabric", "plain"),
    "two_schedulers": ("trainer", "manual", "fabric", "plain"),
    "two_optimizers": ("manual", "fabric", "plain"),
    "accumulation_ramp": ("trainer",),
    "shorter_epochs": ("trainer",),
    "every_third": ("trainer",),
    "min_steps": ("trainer", "manual"),
    "max_epochs": ("trainer", "manual"),
}


VALIDATIONS = {
    "": {"limit_val_batches": 0},
    "each epoch": {},
    "second epoch": {"check_val_every_n_epoch": 2},
    "4 batches": {"val_check_interval": 4},  # not at the last step
    "20 batches": {"val_check_interval": 20, "check_val_every_n_epoch": None},
}
SAVERS = {
    "each epoch": {},
    "third epoch": {"every_n_epochs": 3},
    "30 steps": {"every_n_train_steps": 30},
}


class Interrupt(Exception):
    """Stands for Ctrl-C, which Lightning handles in the main thread only."""


class Step(NamedTuple):
    position: int
    rates: list[float]  # of all groups
    made: int  # own steps before it
    epoch: int


@dataclass(frozen=True)
class Script:
    loop: str = "trainer"
    scheduler: str = "cosine"
    interval: str = "step"
    habits: tuple[str, ...] = ()
    optimizer: str = "adamw"
    accumulated: int = 1
    validation: str = ""
    saver: str = ""
    pickles: bool = False

    @classmethod
    def draw(cls, rng: random.Random) -> Script:
        loop = rng.choice(["trainer", "trainer", "trainer", "manual", "fabric", "plain"])
        habits = rng.sample([one for one in HABITS if loop in HABITS[one]], rng.randint(0, 2))
        scheduler, interval = rng.choice([*SCHEDULERS]), rng.choice(["step", "step", "epoch"])
        if "new_group" in habits:  # torch's other schedulers fail on a group that is added
            scheduler, habits = "halving", [one for one in habits if one != "told_epoch"]
        if "told_epoch" in habits:
            scheduler, habits = "restarts", [one for one in habits if one != "two_schedulers"]
        if scheduler in ("one_cycle", "linear"):  # they end, and the number of epochs varies
            interval = "step"
        optimizer, accumulated = rng.choice([*OPTIMIZERS]), rng.choice([1, 1, 2])
        ends = rng.choice([*VALIDATIONS]), rng.choice(["", *SAVERS])
        pickles = rng.random() < 0.5 and scheduler != "linear"  # which has a lambda
        return cls(loop, scheduler, interval, tuple(habits), optimizer, accumulated, *ends, pickles)

    @property
    def excuses(self) -> dict[str, str]:
        """The habits that cannot follow the run, each with words of the warning that names it."""
        if self.loop in ("trainer", "manual"):
            return {}
        words = {
            "new_optimizer": "makes a new optimizer",
            "new_group": "adds a parameter group",
            "rate_by_hand": "by hand",
            "told_epoch": "tells it its epoch",
            "epoch": "not stepped with each",
        }
        return {one: words[one] for one in (*self.habits, self.interval) if one in words}


class Training(pl.LightningModule):
    """One process of a script.

    Args:
        machine: gives a learner's `options` and `checkpoint`, and its `after_step` lets time pass.
            None for a plain run.
    """

    def __init__(self, script, machine=None):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
        self.script, self.machine, self.learner = script, machine, None
        self.automatic_optimization = script.loop == "trainer"
        self.rates = []  # a `Step` for each
        self.last_hooks, self.has_validated = [], False  # the former since the last step
        self.counts = {"made": 0}  # not a plain attribute, which a rollback would take back
        self.epoch = self.index = 0
        self.saved = None
        if machine is not None and machine.checkpoint.exists():
            self.saved = torch.load(machine.checkpoint, weights_only=False)
            self.made, self.epoch, self.index = self.saved["counts"]
        self.is_in_second_phase = self.epoch >= SECOND_PHASE

    @property
    def made(self):
        return self.counts["made"]

    @made.setter
    def made(self, steps):
        self.counts["made"] = steps

    def __getstate__(self):
        return super().__getstate__() | {"machine": None, "wrapped": None, "fabric": None}

    def run(self):
        self.with_trainer() if self.script.loop in ("trainer", "manual") else self.with_own_loop()
        return self

    # What all loops share.

    def has(self, habit):
        return habit in self.script.habits

    def length(self):
        steps = self.trainer.max_steps // len(self.stepped) if self._trainer else STEPS
        steps = steps if steps > 0 else STEPS
        return steps if self.script.interval == "step" else steps // BATCHES

    def make_optimizers(self):
        body, head = self.net[0], self.net[2]
        parts = [[body.weight, head.bias], [head.weight]]
        parts[0] += [] if self.has("new_group") else [body.bias]
        parts = parts if self.has("two_optimizers") else [parts[0] + parts[1]]
        rate = RATE * (3 if self.is_in_second_phase and self.has("new_optimizer") else 1)
        self.stepped = [OPTIMIZERS[self.script.optimizer](part, rate) for part in parts]
        make = SCHEDULERS[self.script.scheduler]
        self.scheduled = [(make(one, self.length), self.script.interval) for one in self.stepped]
        if self.has("two_schedulers"):
            self.scheduled.append((lrs.ExponentialLR(self.stepped[0], 0.99), "step"))
        if self.is_in_second_phase:
            self.add_group()

    def add_group(self):
        if self.has("new_group"):
            first = self.stepped[0]
            first.add_param_group({"params": [self.net[0].bias], "lr": first.param_groups[0]["lr"]})

    def begin_epoch(self, replace_optimizers):
        if self.epoch == SECOND_PHASE and not self.is_in_second_phase:
            self.is_in_second_phase = True
            replace_optimizers() if self.has("new_optimizer") else self.add_group()
            if self.has("rate_by_hand"):
                self.stepped[0].param_groups[0]["lr"] /= 2

    def loss(self, net):
        x = torch.randn(16, 3)
        return (net(x) - x.sin().sum(1, keepdim=True)).square().mean()

    def step_and_note(self, step):
        position = self.made if self.learner is None else self.learner.steps
        if self._trainer and self.machine:
            position = self.trainer.strategy.schedule_step
        step()
        if self._trainer and self.machine and self.trainer.strategy.is_idle:
            self.last_hooks = []
            return
        rates = [group["lr"] for one in self.stepped for group in one.param_groups]
        self.rates.append(Step(position, rates, self.made, self.epoch))
        self.made, self.last_hooks = self.made + 1, []

    def copy_all(self):
        if self.script.pickles and self.made % 25 == 1:
            pickle.loads(pickle.dumps((self, self._trainer)))
            copy.deepcopy(self)

    def step_by_hand(self, optimizers):
        self.step_and_note(lambda: [one.step() for one in optimizers])
        self.net.zero_grad()
        for scheduler, interval in self.scheduled:
            if interval == "step" or self.index + 1 == BATCHES * self.script.accumulated:
                made = self.global_step if self._trainer else self.made
                scheduler.step(*[made / 7] * self.has("told_epoch"))

    # Lightning's Trainer.

    def with_trainer(self):
        options = {"max_steps": STEPS * (1 + self.has("two_optimizers"))}
        if self.has("max_epochs"):
            options = {"max_epochs": STEPS // BATCHES}
        elif self.has("min_steps"):
            options["min_steps"] = options["max_steps"]
        if self.has("accumulation_ramp"):
            ramp = {0: self.script.accumulated, SECOND_PHASE: 3}
            options["callbacks"] = [GradientAccumulationScheduler(ramp)]
        elif self.automatic_optimization:
            options["accumulate_grad_batches"] = self.script.accumulated
        if self.machine is not None:
            options["strategy"] = DecoupledDiLoCoStrategy(**self.machine.options)
        self.limit = options.get("max_steps", -1)
        options |= VALIDATIONS[self.script.validation]
        with tempfile.TemporaryDirectory() as folder:
            if self.script.saver:
                saver = pl.callbacks.ModelCheckpoint(folder, **SAVERS[self.script.saver])
                options["callbacks"] = [*options.get("callbacks", ()), saver]
                options["enable_checkpointing"] = True
            trainer = pl.Trainer(**QUIET | options, reload_dataloaders_every_n_epochs=1)
            try:
                trainer.fit(self, ckpt_path=self.saved and self.machine.checkpoint)
            except Interrupt:
                if self.has("accumulation_ramp"):  # else Lightning refuses a second fit
                    trainer.accumulate_grad_batches = 1
                trainer.fit(self)

    def val_dataloader(self):
        return torch.zeros(1, 1)

    def validation_step(self, *_):
        self.last_hooks.append("validation" if self.has_validated else "first validation")
        self.has_validated = True

    def on_train_epoch_end(self):
        self.last_hooks.append("epoch end")

    def on_train_end(self):
        self.last_hooks.append(f"end, should_stop={self.trainer.should_stop}")

    def train_dataloader(self):
        is_short = self.has("shorter_epochs") and self.current_epoch >= SECOND_PHASE
        return torch.zeros((BATCHES - 3 * is_short) * self.script.accumulated, 16)  # unused

    def configure_optimizers(self):
        self.make_optimizers()
        if not self.automatic_optimization:
            return self.stepped, [scheduler for scheduler, _ in self.scheduled]
        often = {"frequency": 3 if self.has("every_third") else 1}
        return self.stepped, [{"scheduler": s, "interval": i, **often} for s, i in self.scheduled]

    def on_train_batch_start(self, batch, index):
        assert self.trainer.max_steps == self.limit
        self.epoch, self.index, self.made_before = self.current_epoch, index, self.made
        self.begin_epoch(lambda: self.trainer.strategy.setup_optimizers(self.trainer))

    def training_step(self, batch, index):
        if self.automatic_optimization:
            return self.loss(self.net)
        self.manual_backward(self.loss(self.net))
        if (index + 1) % self.script.accumulated == 0:
            self.step_by_hand(self.trainer.strategy._lightning_optimizers)
        return None

    def optimizer_step(self, epoch, index, optimizer, closure):
        self.step_and_note(lambda: optimizer.step(closure=closure))

    def on_train_batch_end(self, *_):
        self.copy_all()
        if self.machine is not None and self.made > self.made_before:
            can_save = not self.trainer.is_last_batch  # Lightning itself would repeat that epoch
            self.machine.after_step(self.trainer.save_checkpoint if can_save else None)

    def on_save_checkpoint(self, checkpoint):
        self.last_hooks.append("save")
        checkpoint["counts"] = (self.made, self.epoch, self.index + 1)

    # A plain loop, and Fabric.

    def with_own_loop(self):
        self.make_optimizers()
        self.fabric, net, backward = None, self.net, torch.Tensor.backward
        if self.machine is not None and self.script.loop == "fabric":
            options = self.machine.options | {"max_steps": STEPS, "package": "lightning.fabric"}
            self.fabric = Fabric(accelerator="cpu", devices=1, strategy=FabricStrategy(**options))
            net, backward = self.fabric.setup_module(net), self.fabric.backward
        elif self.machine is not None:
            self.learner = Learner(net, self.stepped, max_steps=STEPS, **self.machine.options)
        self.hand_over()
        if self.saved:
            for part, state in zip(self.stateful(), self.saved["states"], strict=True):
                part.load_state_dict(state)
        batches = BATCHES * self.script.accumulated
        for count in itertools.count(self.epoch * batches + self.index):
            if self.learner.done if self.learner else self.made == STEPS:
                break
            self.epoch, self.index = divmod(count, batches)
            self.begin_epoch(lambda: (self.make_optimizers(), self.hand_over()))
            backward(self.loss(net))
            if is_step := (self.index + 1) % self.script.accumulated == 0:
                self.step_by_hand(self.wrapped)
            if self.learner and not self.fabric:
                self.learner.step(batch=count)
            if self.learner and is_step:
                self.copy_all()
                try:
                    self.machine.after_step(self.save)
                except Interrupt as error:
                    self.run_cell_again(error)
        if self.learner:
            self.learner.end()

    def run_cell_again(self, error):
        if not self.fabric and not self.learner.done:  # Fabric's learner hears of no interrupt
            self.learner.end(error)
            self.learner = Learner(self.net, self.stepped, max_steps=STEPS, **self.machine.options)
            self.hand_over()

    def hand_over(self):
        self.wrapped, schedulers = self.stepped, [scheduler for scheduler, _ in self.scheduled]
        if self.fabric:
            self.wrapped = [self.fabric.setup_optimizers(one) for one in self.stepped]
            for scheduler in schedulers:
                self.fabric.strategy.add_scheduler(scheduler)
            self.learner = self.fabric.strategy.learner
        elif self.learner:
            self.learner.use(self.stepped, schedulers)

    def stateful(self):
        return [self.net, *self.stepped, *(one for one, _ in self.scheduled), self.learner]

    def save(self, path):
        checkpoint = {"states": [part.state_dict() for part in self.stateful()]}
        self.on_save_checkpoint(checkpoint)
        torch.save(checkpoint, path)


class ToldItsEpoch(Training):
    def lr_scheduler_step(self, scheduler, metric):
        scheduler.step(self.current_epoch + self.global_step / 7)


def training_of(script, machine=None):
    return (ToldItsEpoch if "told_epoch" in script.habits else Training)(script, machine)
