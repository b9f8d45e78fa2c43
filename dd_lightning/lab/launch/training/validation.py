"""Scores weights with a task's own validation, on the samples that its learners hold out."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.loggers.logger import DummyLogger
from lightning.pytorch.trainer.states import TrainerFn

from dd_lightning.errors import SettingError
from dd_lightning.lab.launch.training.task_trainer import (
    accelerator_here,
    is_built_in,
    precision_here,
)

log = logging.getLogger(__name__)
VALIDATION_LOSS = "val_loss"  # what a task's validation_step logs; the run's objective
OTHER_SPELLINGS = r"(val|valid|validation|eval)[-_/. ]loss|loss[-_/. ](val|valid|validation|eval)"
LIGHTNING_SUFFIXES = r"(_epoch)?(/dataloader_idx_0)?"  # for on_step=True, and for several loaders
Task = tuple[pl.LightningModule, pl.LightningDataModule]
Load = Callable[[pl.LightningModule], None]


def loss_name(metrics: Mapping[str, Any], task: Mapping[str, Any]) -> str:
    """Return which of the logged metrics is the validation loss. Raises SettingError for none."""
    given = task.get("validation_loss")
    for pattern in [re.escape(str(given))] if given else [VALIDATION_LOSS, OTHER_SPELLINGS]:
        names = [name for name in metrics if re.fullmatch(f"({pattern}){LIGHTNING_SUFFIXES}", name)]
        if names:
            return min(names, key=len)
    raise SettingError(
        f"the task's validation logs {', '.join(metrics) or 'nothing'}; it must log "
        f"{given or 'val_loss or val/loss'}. Name another loss with task.validation_loss=NAME."
    )


class Validation(pl.Callback):
    """Validates one set of weights after another.

    The task is set up only once, so a random split stays that of the learners. The weights are
    loaded after that, since a module may make its layers in `setup`.

    A user's task validates as at the end of `fit`, because its loss may depend on what only `fit`
    provides, such as statistics of the training data.

    Args:
        build: makes the module and the data, and leaves the generators as a learner's `setup`
            finds them.
        callbacks: further ones for the Trainer.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        build: Callable[[], Task],
        callbacks: Sequence[pl.Callback] = (),
    ) -> None:
        is_ours = is_built_in(values)
        self.limit_batches: int | float = 1.0
        self._values = values
        self._build = build
        self._callbacks = callbacks
        self._has_worked = False
        self._begin(TrainerFn.VALIDATING if is_ours else TrainerFn.FITTING)

    def metrics(self, load: Load = lambda module: None) -> dict[str, float]:
        """Return what the task logs with the weights that `load` puts into its module."""
        self._load = load
        try:
            found = self._validate()
        except Exception as error:
            if self._has_worked or self._stage != TrainerFn.FITTING:
                raise
            # This machine may lack the training data, for example.
            self._begin(TrainerFn.VALIDATING)
            try:
                found = self._validate()
            except Exception as second_error:
                raise error from second_error
            log.warning('the task is set up for "validate", since "fit" has failed with %r', error)
        self._has_worked = True
        return found

    def on_validation_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if self._stage == TrainerFn.FITTING and not self._has_worked:
            _imitate_fit(trainer)
        self._load(pl_module)

    def _begin(self, stage: TrainerFn) -> None:
        self._stage = stage
        self.module, self.data = self._build()
        self._trainer = validation_trainer(self._values)
        self._trainer.callbacks += [self, *self._callbacks]  # type: ignore[attr-defined]
        if stage == TrainerFn.FITTING:
            self._trainer.logger = _NoLogger()
            # Lightning would warn of epochs that are shorter than this.
            self._trainer.log_every_n_steps = 1  # type: ignore[attr-defined]
            self._trainer.fit_loop.max_epochs = self._values["trainer"].get("max_epochs") or -1
            self._trainer.fit_loop.epoch_loop.max_steps = self._values["trainer"]["max_steps"]
        for owner in (self.module, self.data):
            _set_up_once(owner, stage)

    def _validate(self) -> dict[str, float]:
        self._trainer.limit_val_batches = self.limit_batches
        by_loader = self._trainer.validate(self.module, datamodule=self.data, verbose=False)
        return {name: value for metrics in by_loader or () for name, value in metrics.items()}


class _NoLogger(DummyLogger):
    """Accepts every call, such as `self.logger.experiment.add_image`, and writes nothing."""

    @property
    def save_dir(self) -> str:
        return os.getcwd()

    @property
    def log_dir(self) -> str:
        return self.save_dir


def _imitate_fit(trainer: pl.Trainer) -> None:
    """Begin as `fit` does, and set the counters to those of its last validation.

    They stay there, so that a loss with a warm-up means the same along the whole curve.
    """
    try:
        trainer.strategy.setup_optimizers(trainer)
    except Exception as error:  # They may need a learner's GPU, and few validations use them.
        log.info("the evaluator has no optimizers: %r", error)
    trainer.lightning_module.on_fit_start()
    loop = trainer.fit_loop.epoch_loop
    loop.automatic_optimization.optim_progress.optimizer.step.total.completed = trainer.max_steps
    loop.manual_optimization.optim_step_progress.total.completed = trainer.max_steps
    epochs: Any = trainer.fit_loop.epoch_progress.current
    epochs.processed = epochs.completed = max(0, (trainer.max_epochs or 0) - 1)


def _set_up_once(owner: Any, own_stage: TrainerFn) -> None:
    """Lightning would prepare, set up and tear down the module and its data at each validation."""
    own_setup = owner.setup

    def nothing(*_: Any, **__: Any) -> None:
        return None

    def setup(stage: str) -> None:
        owner.prepare_data = owner.setup = owner.teardown = nothing
        own_setup(stage=own_stage)

    owner.setup = setup


def validation_trainer(values: Mapping[str, Any]) -> pl.Trainer:
    """A Trainer that writes nothing, and validates in the learners' precision with what this
    machine has."""
    asked = (values["trainer"].get("accelerator"), values.get("evaluate", {}).get("accelerator"))
    accelerator = "cpu" if "cpu" in asked else accelerator_here("auto")
    precision = precision_here(values, accelerator)
    if accelerator == "cpu" and str(precision).startswith("transformer-engine"):
        precision = "bf16-mixed"  # its 8-bit kernels are for GPUs
    return pl.Trainer(
        accelerator=accelerator,
        precision=precision,
        inference_mode=values["trainer"].get("inference_mode", True),
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
