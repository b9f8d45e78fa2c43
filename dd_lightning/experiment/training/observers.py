"""Gives a run's faults, step floor and step log to a learner that has no Lightning Trainer."""

from __future__ import annotations

import atexit
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dd_lightning.experiment.settings.learner import learner_values
from dd_lightning.experiment.training.callbacks import callbacks_of_run
from dd_lightning.learner.learner import Learner
from dd_lightning.settings.yaml_files import read_stored


class AsTrainer:
    """Presents a `Learner` with those attributes of a Trainer that the run's callbacks read."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self.strategy = learner.session  # for `boundary_s`

    @property
    def global_step(self) -> int:
        """The steps that this learner has made, including those before it was resumed."""
        return self._learner.own_steps


def observers_of(learner: Learner, config: Path) -> list[Callable[[], None]]:
    """Return the functions that the learner calls after each step.

    `config` is the path of the run's `config.yaml`.
    """
    name = learner.adapter.options.identity.learner
    values = learner_values(read_stored(config), name)
    callbacks: list[Any] = callbacks_of_run(values, name, config.parent / "learners" / name)
    trainer = AsTrainer(learner)
    model = learner.model
    for callback in callbacks:
        callback.on_train_start(trainer, model)
        callback.on_train_batch_start(trainer, model, None, 0)
        atexit.register(callback.teardown, trainer, model, "fit")

    def after_step() -> None:
        for callback in callbacks:
            callback.on_train_batch_end(trainer, model, None, None, 0)

    return [after_step] if callbacks else []
