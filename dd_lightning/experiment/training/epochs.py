"""Counts the steps of a task whose length is given in epochs, or in tokens for each parameter.

The syncer's settings, the run's clock, faults and curves all need that number before the start.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch.utils.data import DataLoader

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.phases import (
    OF_BATCH,
    has_planned_tokens,
    phases_of,
    planned_steps,
)
from dd_lightning.experiment.training.task import (
    build_module,
    check_task,
    count_parameters,
    takes_slots,
)
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.tar_shards import is_pipeline
from dd_lightning.own_trainer import own_trainer
from dd_lightning.settings.nested import value_at
from dd_lightning.settings.reading import read_struct


def length_by_epochs(values: Mapping[str, Any], is_typed: bool) -> int:
    """Return `trainer.max_steps` for a task with `max_epochs`, whose steps are -1 or the default.

    Args:
        is_typed: the epochs are on the command line, so they win over the default.

    Raises:
        SettingError: a file gives more epochs than the steps allow, and may mean either.
    """
    given: int = values["trainer"]["max_steps"]
    try:
        steps = steps_of_epochs(values)
    except SettingError:
        if given == -1:
            raise
        return given  # A learner warns if it finds that the two disagree.
    if given == -1 or is_typed:
        return steps
    if steps > given and not values["launcher"].get("resume"):
        epochs = values["trainer"]["max_epochs"]
        allowed = f"-1, to train all {steps} steps of trainer.max_epochs={epochs}"
        fix = f"To end earlier, give trainer.max_steps={given} on the command line."
        raise refuse("trainer.max_steps", given, allowed, fix)
    return given


def steps_of_epochs(values: Mapping[str, Any]) -> int:
    """Return the optimizer steps that learner 0 makes in `trainer.max_epochs` epochs.

    Raises:
        SettingError: they cannot be counted here.
    """
    settings = values["trainer"]
    values = {**values, "trainer": {**settings, "max_steps": 1}}  # any length that is allowed
    experiment = read_struct(Experiment, values)
    if not experiment.launcher.is_local or experiment.learner.devices != 1:
        raise _uncountable("only the epochs of single devices on this machine can be counted")
    data = check_task(values, experiment.num_data_slots)
    module = build_module(values)
    if not module.automatic_optimization:
        raise _uncountable("the module steps its optimizers itself")
    by_default = "shard" if settings.get("use_distributed_sampler", True) else "none"
    is_divided = (experiment.learner.data or by_default) == "shard" and not takes_slots(values)
    logging.getLogger("lightning.pytorch.utilities.rank_zero").setLevel(logging.WARNING)
    trainer = own_trainer(
        pl.Trainer,
        accelerator="cpu",
        strategy=_FirstPart(experiment.learners if is_divided else 1),
        max_epochs=settings["max_epochs"],
        limit_train_batches=settings.get("limit_train_batches"),
        accumulate_grad_batches=settings.get("accumulate_grad_batches", 1),
        callbacks=[_StopAtStart()],
    )
    try:
        trainer.fit(module, datamodule=data)
    except _Counted as counted:
        if 0 < counted.steps < math.inf:
            return int(counted.steps)
    raise _uncountable("the training data has no length")


def length_by_size(values: Mapping[str, Any]) -> tuple[int, int]:
    """Return the `budget.tokens` and `trainer.max_steps` that `tokens_per_parameter` stands for.

    A budget that is given too wins, so the `config.yaml` of an extended run repeats that run.
    """
    experiment = read_struct(Experiment, values)
    ratio = experiment.tokens_per_parameter or 0
    steps = values["trainer"]["max_steps"]
    if experiment.syncer.budget_tokens is not None:
        return experiment.syncer.budget_tokens, steps
    parameters = 0 if experiment.is_script else count_parameters(values)[0]
    if not parameters:
        allowed = "null, since the parameters can be counted only once they train"
        raise refuse("tokens_per_parameter", ratio, allowed, "Give budget.tokens.")
    tokens = math.ceil(ratio * parameters)
    if has_planned_tokens(values):
        _check_batch_phases(values)
        steps = planned_steps(tokens, values, phases_of(values))
    return tokens, steps


def _check_batch_phases(values: Mapping[str, Any]) -> None:
    """Refuse a new batch at a step. The budget's steps are equal shares, not its batches."""
    for phase in phases_of(values):
        key = f"phases.{phase.name}.at_step"
        if value_at(values, key) and phase.changes.keys() & OF_BATCH:
            allowed = "at_tokens instead, since tokens_per_parameter counts a run in tokens"
            raise refuse(key, phase.step, allowed)


def _uncountable(reason: str) -> Exception:
    return refuse("trainer.max_steps", -1, f"a number of steps, because {reason}")


class _FirstPart(SingleDeviceStrategy):
    """A strategy that gives the Trainer the share of the data that learner 0 would get."""

    def __init__(self, parts: int) -> None:
        super().__init__("cpu")
        self._slot = DataSlot(0, parts)

    def process_dataloader(self, dataloader: object) -> object:
        is_divisible = isinstance(dataloader, DataLoader) or is_pipeline(dataloader)
        return self._slot.shard(dataloader) if is_divisible else dataloader

    def setup_optimizers(self, trainer: pl.Trainer) -> None:
        """A schedule may need the very number that is being counted."""


class _Counted(Exception):
    """Ends `fit` before any training, and carries the number of steps out of it."""

    def __init__(self, steps: float) -> None:
        self.steps = steps


class _StopAtStart(pl.Callback):
    def on_fit_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        raise _Counted(trainer.estimated_stepping_batches)
