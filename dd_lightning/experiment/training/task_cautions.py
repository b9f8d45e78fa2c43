"""Warns where a task's run differs from what its author expects of a plain Trainer."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import lightning.pytorch as pl
from torch.nn.parameter import is_lazy

from dd_lightning.experiment.settings.task import TrainerArguments
from dd_lightning.learner.loops.trainer_clock import steps_of_epochs

DEFAULT_STEPS = TrainerArguments().max_steps
AVERAGING = {"WeightAveraging", "StochasticWeightAveraging"}  # older Lightnings lack the first


class TaskCautions(pl.Callback):
    """Gives `warn` each sentence of `cautions`, when the training begins."""

    def __init__(
        self, cautions: Callable[[pl.Trainer], Iterator[str]], warn: Callable[[str], None]
    ) -> None:
        self._cautions = cautions
        self._warn = warn

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if trainer.is_global_zero:
            for sentence in self._cautions(trainer):
                self._warn(sentence)


def length_cautions(trainer: Any) -> Iterator[str]:
    """Yield a sentence if the epochs end before the steps, or the default steps cut them short."""
    has_epochs = (trainer.max_epochs or 0) > 0 and math.isfinite(trainer.num_training_batches)
    if not has_epochs or not trainer.lightning_module.automatic_optimization:
        return
    steps = steps_of_epochs(trainer, range(trainer.max_epochs))
    is_cut_by_default = trainer.max_steps == DEFAULT_STEPS and steps > DEFAULT_STEPS
    if steps < trainer.max_steps or is_cut_by_default:
        yield (
            f"trainer.max_epochs={trainer.max_epochs} takes {steps} steps, but the run is planned "
            f"for {trainer.max_steps}, and ends at the lower number. Set trainer.max_steps={steps}."
        )


def averagers(trainer: Any) -> list[pl.Callback]:
    """Return the callbacks that keep an average of the weights."""
    return [
        callback
        for callback in trainer.callbacks
        if AVERAGING & {kind.__name__ for kind in type(callback).__mro__}
    ]


def shared_cautions(trainer: Any) -> Iterator[str]:
    """Yield what concerns learners and the baseline alike."""
    yield from length_cautions(trainer)
    for callback in averagers(trainer):
        yield (
            f"the model is scored without the average of {type(callback).__name__}, under every "
            "algorithm. The average is in the learners' own checkpoints."
        )


def learner_cautions(trainer: Any) -> Iterator[str]:
    """Yield `shared_cautions`, and what concerns only learners."""
    yield from shared_cautions(trainer)
    if any(map(is_lazy, trainer.lightning_module.parameters())):
        yield (
            "lazy layers get other first weights at each learner, and no outer optimizer, so the "
            "model learns less. Call the model once in its constructor."
        )
