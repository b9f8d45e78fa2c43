"""Scores weights with a task's own validation, on the samples that its learners hold out."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.model_helpers import is_overridden

from dd_lightning.errors import SettingError
from dd_lightning.experiment.training.repeated_setup import RepeatedSetup, Stages
from dd_lightning.experiment.training.task_trainer import (
    NoLogger,
    accelerator_here,
    is_built_in,
    precision_here,
)
from dd_lightning.experiment.training.weight_copies import WatchCopies
from dd_lightning.own_trainer import own_trainer

log = logging.getLogger(__name__)
VALIDATION_LOSS = "val_loss"  # what a task's validation_step logs; the run's objective
OTHER_SPELLINGS = r"(val|valid|validation|eval)[-_/. ]loss|loss[-_/. ](val|valid|validation|eval)"
LIGHTNING_SUFFIXES = r"(_epoch)?(/dataloader_idx_0)?"  # for on_step=True, and for several loaders
BOTH_STAGES = Stages(once=TrainerFn.FITTING, each_time=TrainerFn.VALIDATING)
SINGLE_STAGES = {
    "fit": Stages(once=TrainerFn.FITTING),
    "validate": Stages(each_time=TrainerFn.VALIDATING),
}
KEEPS_COPY = (
    "the copy that on_fit_start makes keeps the first weights, which is wrong for an EMA. Make an "
    "EMA in `setup` instead. Without that copy the task has failed with %r"
)
Task = tuple[pl.LightningModule, pl.LightningDataModule]
Load = Callable[[pl.LightningModule], None]


def loss_name(metrics: Mapping[str, Any], task: Mapping[str, Any]) -> str:
    """Return which of the logged metrics is the validation loss. Raises SettingError for none."""
    configured = task.get("validation_loss")
    patterns = [re.escape(str(configured))] if configured else [VALIDATION_LOSS, OTHER_SPELLINGS]
    for pattern in patterns:
        names = [name for name in metrics if re.fullmatch(f"({pattern}){LIGHTNING_SUFFIXES}", name)]
        if names:
            return min(names, key=len)
    raise SettingError(
        f"the task's validation logs {', '.join(metrics) or 'nothing'}; it must log "
        f"{configured or 'val_loss or val/loss'}. Name another loss with task.validation_loss=NAME."
    )


class Validation:
    """Validates one set of weights after another.

    A user's task validates as by `trainer.validate` after `trainer.fit`, because its loss may
    depend on what only `fit` provides, such as statistics of the training data.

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
        self._begin(Stages(once=TrainerFn.VALIDATING) if is_ours else BOTH_STAGES)

    def _begin(self, stages: Stages) -> None:
        self._stages = stages
        self._has_copy = False  # of the weights, which `on_fit_start` has made
        self.module, self.data = self._build()
        self._trainer = validation_trainer(self._values)
        self._trainer.callbacks += self._callbacks  # type: ignore[attr-defined]
        if stages.once == TrainerFn.FITTING:
            self._trainer.logger = NoLogger(Path.cwd())
            # Lightning would warn of epochs that are shorter than this.
            self._trainer.log_every_n_steps = 1  # type: ignore[attr-defined]
            self._trainer.fit_loop.max_epochs = self._values["trainer"].get("max_epochs") or -1
            self._trainer.fit_loop.epoch_loop.max_steps = self._values["trainer"]["max_steps"]
        self._setups = [
            RepeatedSetup(self.data, stages),
            RepeatedSetup(self.module, stages, self._load_before_setup),
        ]

    def metrics(self, load: Load = lambda module: None) -> dict[str, float]:
        """Return what the task logs with the weights that `load` puts into its module."""
        self._load = load
        try:
            metrics = self._validate()
        except Exception as error:
            if self._has_worked or self._stages != BOTH_STAGES:
                raise
            metrics = self._validate_in_one_stage(error)
        if self._has_copy and not self._has_worked:
            metrics = self._validate_without_copy()
        self._has_worked = True
        return metrics

    def _validate_without_copy(self) -> dict[str, float]:
        """No training updates a copy here. An EMA must therefore go, unless the task needs it."""
        stages = self._stages
        self._begin(SINGLE_STAGES["validate"])
        try:
            metrics = self._validate()
        except Exception as error:
            log.warning(KEEPS_COPY, error)
            self._begin(stages)
            return self._validate()
        log.warning('the task is set up only for "validate", since on_fit_start copies its weights')
        return metrics

    def _validate_in_one_stage(self, error: Exception) -> dict[str, float]:
        """A task may know only the stage `fit`, or this machine may lack its training data."""
        for name, stages in SINGLE_STAGES.items():
            self._begin(stages)
            try:
                metrics = self._validate()
            except Exception as later_error:
                error.add_note(f'With the stage "{name}" alone: {later_error!r}')
                continue
            log.warning('the task is set up only for "%s", since it failed with %r', name, error)
            return metrics
        self._begin(BOTH_STAGES)
        raise error

    def _load_before_setup(self) -> None:
        """`setup` may read the weights. If it makes the layers instead, they do not fit yet."""
        if is_overridden("setup", self.module):
            with contextlib.suppress(SettingError):
                self._load(self.module)

    def _load_and_run(self) -> Any:
        """Stand in for the loop, whose `eval()` and `val_dataloader()` may read the weights."""
        loop = self._trainer.validate_loop
        del loop.run  # A loader may pickle the Trainer for its workers.
        if self._stages.once == TrainerFn.FITTING and not self._has_worked:
            self._has_copy = _imitate_fit(self._trainer)
        self._load(self.module)
        return loop.run()

    def _validate(self) -> dict[str, float]:
        self._trainer.limit_val_batches = self.limit_batches
        for setup in self._setups:
            setup.take_next_call()
        vars(self._trainer.validate_loop)["run"] = self._load_and_run
        by_loader = self._trainer.validate(self.module, datamodule=self.data, verbose=False)
        return {name: value for metrics in by_loader or () for name, value in metrics.items()}


def _imitate_fit(trainer: pl.Trainer) -> bool:
    """Begin as `fit` does, and set the counters to those of its last validation.

    They stay there, so that a loss with a warm-up means the same along the whole curve.

    Returns:
        Whether the module has copied its weights.
    """
    try:
        trainer.strategy.setup_optimizers(trainer)
    except Exception as error:  # They may need a learner's GPU, and few validations use them.
        log.info("the evaluator has no optimizers: %r", error)
    with WatchCopies(trainer.lightning_module) as watch:
        trainer.lightning_module.on_fit_start()
    loop = trainer.fit_loop.epoch_loop
    loop.automatic_optimization.optim_progress.optimizer.step.total.completed = trainer.max_steps
    loop.manual_optimization.optim_step_progress.total.completed = trainer.max_steps
    epochs: Any = trainer.fit_loop.epoch_progress.current
    epochs.processed = epochs.completed = max(0, (trainer.max_epochs or 0) - 1)
    return bool(watch.has_copied)


def validation_trainer(values: Mapping[str, Any]) -> pl.Trainer:
    """A Trainer that writes nothing, and validates in the learners' precision with what this
    machine has."""
    accelerators = (
        values["trainer"].get("accelerator"),
        values.get("evaluate", {}).get("accelerator"),
    )
    accelerator = "cpu" if "cpu" in accelerators else accelerator_here("auto")
    precision = precision_here(values, accelerator)
    if accelerator == "cpu" and str(precision).startswith("transformer-engine"):
        precision = "bf16-mixed"  # its 8-bit kernels are for GPUs
    return own_trainer(
        pl.Trainer,
        accelerator=accelerator,
        precision=precision,
        inference_mode=values["trainer"].get("inference_mode", True),
        devices=1,
    )
