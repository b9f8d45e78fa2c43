"""Scores weights with a task's own validation, on the samples that its learners hold out."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.model_helpers import is_overridden

from dd_lightning.errors import SettingError
from dd_lightning.lab.launch.task_trainer import accelerator_here, precision_here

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
        self.limit_batches: int | float = 1.0
        self._values = values
        self._build = build
        self._callbacks = callbacks
        self._has_worked = False
        self._begin(TrainerFn.VALIDATING)

    def metrics(self, load: Load = lambda module: None) -> dict[str, float]:
        """Return what the task logs with the weights that `load` puts into its module."""
        self._load = load
        try:
            found = self._validate()
        except Exception as error:
            if self._has_worked or not self._depends_on_stage():
                raise
            # Many tasks validate only within `fit`, and set nothing up for `Trainer.validate`.
            log.info('the task is set up for "fit", since "validate" has failed with %r', error)
            self._begin(TrainerFn.FITTING)
            found = self._validate()
        self._has_worked = True
        return found

    def on_validation_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if self._stage == TrainerFn.FITTING and not self._has_worked:
            pl_module.on_fit_start()
        self._load(pl_module)

    def _depends_on_stage(self) -> bool:
        hooks = [("setup", self.data), ("setup", self.module), ("on_fit_start", self.module)]
        return any(is_overridden(hook, owner) for hook, owner in hooks)

    def _begin(self, stage: TrainerFn) -> None:
        self._stage = stage
        self.module, self.data = self._build()
        self._trainer = validation_trainer(self._values)
        self._trainer.callbacks += [self, *self._callbacks]  # type: ignore[attr-defined]
        for owner in (self.module, self.data):
            _set_up_once(owner, stage)

    def _validate(self) -> dict[str, float]:
        self._trainer.limit_val_batches = self.limit_batches
        by_loader = self._trainer.validate(self.module, datamodule=self.data, verbose=False)
        return {name: value for metrics in by_loader or () for name, value in metrics.items()}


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
        devices=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
