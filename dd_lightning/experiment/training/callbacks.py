"""What an experiment adds to each learner: longer steps, faults, and a log of the steps."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.experiment import Experiment
from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.settings.simulated import STEPS
from dd_lightning.experiment.training.faults.callback import FaultCallback
from dd_lightning.learner.lightning import Callback, LightningModule, Trainer
from dd_lightning.learner.loops.trainer_loops import UncopiedCallback
from dd_lightning.settings.reading import read_struct
from dd_lightning.settings.yaml_files import read_stored


def callbacks_of_run(values: Mapping[str, Any], learner: str, folder: Path) -> list[Callback]:
    """What the settings ask for, of this rank of a learner.

    Args:
        values: the learner's resolved configuration.
        folder: of the learner.
    """
    if "script" in values["task"]:  # it runs already, and may have left the folder of its path
        values = {**values, "task": {**values["task"], "script": "-m"}}
    experiment = read_struct(Experiment, values)
    callbacks: list[Callback] = []
    if experiment.step_floor_s > 0:
        callbacks.append(StepFloor(experiment.step_floor_s))
    if own_rank() != 0:
        return callbacks  # what follows is for the learner as a whole
    plan = experiment.fault_plan()
    if plan.kinds:  # after the floor: what it lengthens is the padded step
        callbacks.append(FaultCallback(plan, learner, folder.parent.parent))
    if experiment.launcher.step_log:
        callbacks.append(StepLog(folder))
    return callbacks


class AddCallbacks(Callback):
    """Gives them to the Trainer with which a user's script joins the run, and to no other.

    Args:
        config: the run's `config.yaml`.
    """

    def __init__(self, config: str) -> None:
        self._config = Path(config)

    def on_joined(self, trainer: Trainer) -> None:
        """Called by our strategy."""
        learner = trainer.strategy.identity.learner  # type: ignore[attr-defined] (ours)
        values = learner_values(read_stored(self._config), learner)
        trainer.callbacks += callbacks_of_run(
            values, learner, self._config.parent / "learners" / learner
        )


class IgnoredSettings(Callback):
    """Warns of settings in a learner's file that are the syncer's to decide, and differ there."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._own = {name: values[name] for name in ("algorithm", "budget", "learners")}

    def on_joined(self, trainer: Any) -> None:
        """Called by our strategy."""
        if not trainer.is_global_zero:
            return
        learner = trainer.strategy._joined
        config = learner.session.config.to_dict()
        of_run = config | {"budget": {"tokens": config["budget_tokens"]}}
        if ignored := ", ".join(_differences(self._own, of_run)):
            learner._warn(
                f"the syncer's settings hold, and these of its own are ignored: {ignored}"
            )


def _differences(own: Mapping[str, Any], run: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in own.items():
        theirs = run.get(key, value)
        if isinstance(value, Mapping) and isinstance(theirs, Mapping):
            yield from _differences(value, theirs, f"{prefix}{key}.")
        elif value not in (None, "auto", theirs):
            yield f"{prefix}{key}={value} (the run has {theirs})"


def own_rank() -> int:
    """Of this process in its learner; known before the Trainer is made."""
    if os.environ.get("DD_RANKS") == "srun":
        return int(os.environ["SLURM_PROCID"])
    return int(os.environ.get("RANK", os.environ.get("LOCAL_RANK", "0")))


# -------------------------------------------------------------------------------------------------
# Longer steps, so that a tiny model behaves like one whose steps take so long.


class StepFloor(Callback):
    """Sleeps at the end of a step until `floor_s` have passed since the end of the one before."""

    def __init__(self, floor_s: float) -> None:
        if floor_s <= 0:
            raise SettingError(f"floor_s is {floor_s!r}; allowed: seconds > 0")
        self.floor_s = floor_s
        self._end: float | None = None

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        if self._end is None:
            self._end = time.monotonic()

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        now = time.monotonic()
        assert self._end is not None  # a batch starts before it ends
        time.sleep(max(0.0, self._end + self.floor_s - now))
        self._end = max(now, self._end + self.floor_s)

    def on_train_end(self, *_: Any) -> None:
        self._end = None


# -------------------------------------------------------------------------------------------------
# The step log: what each step took. A simulated run can replay it.


FLUSH_EVERY_S = 1.0  # a kill loses what was written in this time


class StepLog(UncopiedCallback):
    """Appends a line for each step: process id, seconds, seconds of the boundary.

    It must be the last callback, so that the time of the others counts.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / STEPS
        self._file: IO[str] | None = None
        self._end: float | None = None
        self._flushed_s = 0.0

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._file = open(self._path, "a")  # noqa: SIM115 (open as long as it trains)
        self._end = None

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        now, before = time.monotonic(), self._end
        self._end = now
        assert self._file is not None  # opened in on_train_start
        if before is not None:
            boundary_s = trainer.strategy.boundary_s  # type: ignore[attr-defined] (ours)
            self._file.write(f"{os.getpid()},{now - before:.6f},{boundary_s:.6f}\n")
        if now - self._flushed_s > FLUSH_EVERY_S:
            self._file.flush()
            self._flushed_s = now

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
