"""The Trainer of a task, made from `trainer.*` in one way for learners and for the baseline."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from hydra.errors import InstantiationException
from hydra.utils import get_object, instantiate
from lightning.pytorch.accelerators import CUDAAccelerator
from lightning.pytorch.callbacks import Checkpoint, ProgressBar
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.loggers.logger import DummyLogger, Logger

from dd_lightning.algorithm.checks import refuse
from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.task import TrainerArguments
from dd_lightning.experiment.training.early import OWN_TASKS

log = logging.getLogger(__name__)
DEFAULT_CLIPPING = TrainerArguments().gradient_clip_val


def task_trainer(
    values: Mapping[str, Any],
    module: pl.LightningModule,
    folder: Path,
    first: Sequence[pl.Callback],
    last: Sequence[pl.Callback],
    **options: Any,
) -> pl.Trainer:
    """Return the Trainer that fits `module`, and writes into `folder`.

    Args:
        first, last: the callbacks before and after those of `trainer.callbacks`.
        options: further arguments of the Trainer, such as its strategy.
    """
    arguments = trainer_arguments(values["trainer"], module)
    accelerator = accelerator_here(arguments.get("accelerator", "auto"))
    csv = (values["logger"] or {}).get("csv")  # the syncer's process writes all other loggers
    # A plain Trainer has a logger, and users' modules and callbacks rely on that.
    logger: Logger | bool = False
    if csv is not None or arguments["callbacks"]:
        logger = CSVLogger(str(folder), name="csv", **csv or {})
    elif not is_built_in(values):
        logger = NoLogger(folder)
    callbacks = [
        *first,
        AllowSharedNames(),
        ValidateWhatIsMonitored(),
        *arguments["callbacks"],
        *last,
    ]
    arguments |= options | {
        "accelerator": accelerator,
        "precision": precision_here(values, accelerator),
        "default_root_dir": str(folder),
        "logger": logger,
        "callbacks": callbacks,
        "enable_checkpointing": any(isinstance(callback, Checkpoint) for callback in callbacks),
        "plugins": [*arguments["plugins"], *options.get("plugins", ())],
    }
    return pl.Trainer(**arguments)


def trainer_arguments(settings: Mapping[str, Any], module: pl.LightningModule) -> dict[str, Any]:
    """Return `trainer.*` as arguments of a Trainer, with new objects for their `_target_`s."""
    arguments = {name: _built(name, value) for name, value in settings.items()}
    arguments["plugins"] = _listed(arguments.get("plugins"))
    callbacks = _listed(arguments.get("callbacks"))
    for callback in callbacks:
        if not isinstance(callback, pl.Callback):
            allowed = "callbacks of lightning.pytorch, each as {_target_: its class, its arguments}"
            raise refuse("trainer.callbacks", settings["callbacks"], allowed)
    if arguments.get("enable_progress_bar") is False:  # the launcher draws the progress itself
        callbacks = [callback for callback in callbacks if not isinstance(callback, ProgressBar)]
    arguments["callbacks"] = callbacks
    # Lightning refuses to clip for a module that steps its optimizers itself.
    if not module.automatic_optimization and settings.get("gradient_clip_val") == DEFAULT_CLIPPING:
        arguments["gradient_clip_val"] = None
    return arguments


def _built(name: str, value: Any) -> Any:
    if not isinstance(value, Mapping | list | tuple):
        return value
    try:
        return instantiate({name: value}, _convert_="all")[name]
    except InstantiationException as error:
        reason = " ".join(str(error.__cause__ or error).split())
        raise SettingError(f"trainer.{name} cannot be built: {reason}") from error


def _listed(given: Any) -> list[Any]:
    """Accept one object, a list of them, or a mapping by name in which null removes an entry."""
    if isinstance(given, Mapping):
        given = list(given.values())
    return [entry for entry in (given if isinstance(given, list) else [given]) if entry is not None]


def is_built_in(values: Mapping[str, Any]) -> bool:
    """Return whether both the task's module and its data come with this package."""
    task = values["task"]
    return all(task[part]["_target_"].startswith(OWN_TASKS) for part in ("module", "data"))


def is_plain(value: Any) -> bool:
    """Return whether hyperparameters hold only what torch loads with `weights_only=True`."""
    if isinstance(value, dict):
        return all(map(is_plain, value.items()))
    if type(value) in (list, tuple):
        return all(map(is_plain, value))
    return value is None or type(value) in (bool, int, float, str, torch.Tensor)


class NoLogger(DummyLogger):
    """Accepts every call, such as `self.logger.experiment.add_image`, and writes nothing."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder

    @property
    def save_dir(self) -> str:
        return str(self._folder)

    @property
    def log_dir(self) -> str:
        return self.save_dir


class AllowSharedNames(pl.Callback):
    """Logs only the module's hyperparameters if the data has one of the same name.

    Lightning refuses to log two values under one name. The run's `config.yaml` has them both.
    """

    def on_fit_start(self, trainer: Any, pl_module: pl.LightningModule) -> None:
        data = trainer.datamodule
        if data is not None and data.hparams.keys() & pl_module.hparams.keys():
            data._log_hyperparams = False


class ValidateWhatIsMonitored(pl.Callback):
    """Lets a Trainer validate as a plain one would, if a scheduler or callback monitors a metric.

    Otherwise only the evaluator validates, and `ReduceLROnPlateau` would never get its metric.
    """

    def on_train_start(self, trainer: Any, pl_module: pl.LightningModule) -> None:
        plateaus = [config for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
        watchers = [*plateaus, *trainer.callbacks]
        monitored = [watcher.monitor for watcher in watchers if getattr(watcher, "monitor", None)]
        if not monitored or trainer.limit_val_batches != 0:
            return
        trainer.limit_val_batches = 1.0
        if not trainer.enable_validation:
            return
        trainer.validating = True
        try:
            trainer.fit_loop.epoch_loop.val_loop.setup_data()
        except Exception as error:  # Nobody has asked for it, and training may log the metric.
            trainer.limit_val_batches = 0
            log.warning("this Trainer monitors %s, but cannot validate: %r", monitored, error)
            return
        finally:
            trainer.training = True
        log.info("this Trainer validates, because it monitors %s", monitored)
        is_by_epoch = isinstance(trainer.val_check_interval, float)
        if is_by_epoch and trainer.check_val_every_n_epoch is None:
            trainer.check_val_every_n_epoch = 1


def accelerator_here(name: str) -> str:
    """What `auto` is on this machine: `cuda` or `cpu`. Lightning's own would take a Mac's GPU."""
    if name != "auto":
        return name
    return "cuda" if CUDAAccelerator.is_available() else "cpu"


def precision_here(values: Mapping[str, Any], accelerator: str) -> Any:
    """`trainer.precision`. Null is the module's `gpu_precision` on a GPU that computes in bfloat16
    (Ampere or later), and else float32."""
    if (precision := values["trainer"].get("precision")) is not None:
        return precision
    if accelerator not in ("cuda", "gpu") or torch.cuda.get_device_capability()[0] < 8:
        return "32-true"
    return getattr(get_object(values["task"]["module"]["_target_"]), "gpu_precision", "32-true")
