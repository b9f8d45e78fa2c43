"""Loads a trained model of a run's task, from the run's folder or from a file of it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch.utilities.model_helpers import is_overridden

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.commands.export_sources import read_weights
from dd_lightning.commands.export_state import TrainedState
from dd_lightning.errors import SettingError
from dd_lightning.experiment.training.harness import Harness
from dd_lightning.experiment.training.task import build_data, build_module, task_validation
from dd_lightning.experiment.training.task_trainer import (
    is_built_in,
)
from dd_lightning.experiment.training.validation import (
    Load,
    validation_trainer,
)
from dd_lightning.stored.checkpoint import STATE_KEY
from dd_lightning.syncer.folder import CONFIG, list_checkpoints
from dd_lightning.syncer.opening import open_run
from dd_lightning.theta import (
    SyncerCheckpoint,
    load_theta,
    put_together,
    read_checkpoint,
    read_whole,
)

LIGHTNING = "learners/0/checkpoints"  # of a data-parallel run: Lightning's own
PARENTS = 4  # folders above a file in which its run's configuration is looked for


@dataclass(frozen=True, slots=True)
class Trained:
    """A module with trained values.

    Args:
        file: that the values are from.
        values: the run's resolved configuration.
    """

    module: pl.LightningModule
    file: Path
    values: dict[str, Any]

    def validate(self) -> dict[str, float]:
        """What the task's own validation logs, on the run's validation data."""
        if not is_built_in(self.values):  # its `setup` may draw the split, so it begins anew
            return task_validation(self.values).metrics(self._copy_into)
        harness = Harness(self.values)
        harness.check(self.module)
        trainer: Any = validation_trainer(self.values)
        trainer.callbacks.append(harness)
        metrics, *_ = trainer.validate(
            self.module, datamodule=build_data(self.values), verbose=False
        )
        return {**metrics, **harness.scores}

    def test(self) -> dict[str, float]:
        """Return what the task's `test_step` logs, as `trainer.test` after a `fit` would."""
        if not is_overridden("test_step", self.module):
            raise SettingError(
                f"--test needs a `test_step`, which {type(self.module).__name__} lacks. To score "
                "other files with its validation, give task.data.validation=FILES instead."
            )
        task = task_validation(self.values)  # It begins anew, so that it draws the run's split.
        task.metrics(self._copy_into)
        trainer = validation_trainer(self.values)
        by_loader = trainer.test(task.module, datamodule=task.data, verbose=False)
        return {name: value for metrics in by_loader for name, value in metrics.items()}

    def _copy_into(self, module: pl.LightningModule) -> None:
        state = self.module.state_dict()
        extra = {name: state.pop(name) for name in list(state) if name.endswith("_extra_state")}
        tensors = [name for name in state if torch.is_tensor(state[name])]
        load_theta(module, {canonical_name(name): state[name] for name in tensors})
        if extra:
            module.load_state_dict(extra, strict=False)


def load_trained(path: Path, run: Path | None = None) -> Trained:
    """The model of a run folder (its newest checkpoint), or of one file: a syncer's checkpoint, a
    Lightning checkpoint, or what `dd-lightning export` wrote.

    Args:
        run: folder of the run; None: that of the file, or one above it.

    Raises:
        ValueError: no such file, no configuration for it, or another module's.
    """
    if not path.exists():
        raise SettingError(f"{path} does not exist; allowed: a run folder, or a model's file.")
    folder = run or (path if path.is_dir() else _run_of(path))
    if not (values := open_run(folder).settings):
        raise SettingError(
            f"{folder} has no {CONFIG} of a run; allowed: a run folder of `dd-lightning launch`."
        )
    if path.is_dir() and list_checkpoints(open_run(path).checkpoints):
        theta = read_whole(open_run(path).checkpoint())
        return _loaded(values, theta.path, lambda module: _load_checkpoint(module, theta))
    file = _newest_file(path) if path.is_dir() else path
    return _loaded(values, file, lambda module: _load(module, file, as_scored=path.is_dir()))


def _loaded(values: dict[str, Any], file: Path, load: Load) -> Trained:
    trained = untrained(values, file)
    try:
        load(trained.module)
    except SettingError:
        if is_built_in(values) or not is_overridden("setup", trained.module):
            raise
        validation = task_validation(values)  # its layers may need the data and a Trainer
        validation.metrics(load)
        return Trained(validation.module.train(False), file, values)
    return trained


def untrained(values: dict[str, Any], file: Path) -> Trained:
    """The run's model as it began, for comparison."""
    pl.seed_everything(values["seed"], workers=True, verbose=False)
    module = build_module(values)
    if next(module.parameters(), None) is None:  # it makes its networks only now
        module.configure_model()
    return Trained(module.train(False), file, values)


def _run_of(file: Path) -> Path:
    for folder in list(file.absolute().parents)[:PARENTS]:
        if (folder / CONFIG).is_file():
            return folder
    raise SettingError(
        f"no {CONFIG} in the folder of {file} or above it; give --run, the folder of the run that "
        "it is from."
    )


def _newest_file(run: Path) -> Path:
    newest = max((run / LIGHTNING).glob("step-*.ckpt"), default=None)
    if newest is None:
        raise SettingError(
            f"{run} has no checkpoint in syncer or {LIGHTNING}: has the run written one?"
        )
    return newest


def _load(module: pl.LightningModule, file: Path, as_scored: bool) -> None:
    """Load the file's values into the module, whatever kind of file it is.

    Args:
        as_scored: take the weights that a run scores, and not the average of `WeightAveraging`.
    """
    found = read_weights(file, "model")
    if STATE_KEY in found:
        _load_checkpoint(module, put_together([read_checkpoint(file)]))
        return
    state = found.get("state_dict", found)
    _load_state(module, found.get("current_model_state", state) if as_scored else state, file)


def _load_checkpoint(module: pl.LightningModule, theta: SyncerCheckpoint) -> None:
    state = TrainedState.of(theta)
    state.into_module(module)
    if missing := state.describe_missing():
        raise SettingError(
            f"Nothing is scored, because the model would lack {missing}. Evaluate the file that "
            "`dd-lightning export RUN --learner FILE` makes with a learner's checkpoint."
        )


def _load_state(module: pl.LightningModule, state: dict[str, Any], file: Path) -> None:
    try:
        module.load_state_dict(state)
    except RuntimeError as error:
        raise SettingError(
            f"{file} does not fit the run's module {type(module).__name__}: {error}"
        ) from error
