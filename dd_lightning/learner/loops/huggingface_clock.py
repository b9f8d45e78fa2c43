"""Keeps `global_step` and `epoch` of Hugging Face's Trainer at the run's (see docs/clock.md)."""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable
from typing import Any

from transformers import Trainer, TrainerControl

from dd_lightning.learner.clock.landing import landing, with_tens
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.wrappers import locals_of_caller

# The Trainer divides its sums of losses by the steps since these. Older versions lack the second.
ORIGINS = ("_globalstep_last_logged", "_initial_global_step")


def without_last_epoch(count: Callable[..., tuple[Any, ...]], *args: Any, **kwargs: Any) -> Any:
    """Return the Trainer's lengths without a limit to its passes, since it may repeat steps."""
    return sys.maxsize, *count(*args, **kwargs)[1:]


class StateClock:
    """Moves a `TrainerState`. The Trainer's loop only provides the batches."""

    def __init__(self) -> None:
        self._trainer: Any = None
        self._handler: Any = None  # of the Trainer's callbacks
        self._steps = 0  # in an epoch; 0 if the data has no length
        self._epoch = 0  # the one whose end the callbacks hear of next
        self._dropped = 0  # steps that only the Trainer has counted, as after an overflow
        self._is_repeated = False

    def begin(self, args: Any, state: Any, loader: Any, handler: Any, position: int) -> None:
        """Put a Trainer that has just joined at the run's step."""
        self._trainer = locals_of_caller(Trainer).get("self")
        self._handler = handler
        self._steps = math.ceil(length_of(loader) / args.gradient_accumulation_steps)
        if self._steps:
            self._epoch = state.global_step // self._steps
            state.num_train_epochs = math.ceil(state.max_steps / self._steps)
        self._move(state, min(position, state.max_steps - 1) - state.global_step)

    def pass_epochs(self, args: Any, state: Any, skipped: Any) -> None:
        """Before a step, tell the callbacks of the epochs that were missed, in order."""
        if not self._steps or self._handler is None:
            return
        handler = copy.copy(self._handler)
        handler.callbacks = [callback for callback in handler.callbacks if callback is not skipped]
        step = state.global_step
        if self._epoch > step // self._steps + 1:  # a rollback
            self._epoch = step // self._steps - 1
        while self._epoch < step // self._steps:
            self._epoch += 1
            state.epoch = float(self._epoch)
            control = handler.on_epoch_end(args, state, TrainerControl())
            handler.on_epoch_begin(args, state, control)
        state.epoch = step / self._steps

    def after_step(self, state: Any, position: int, has_stepped: bool) -> None:
        """Move `global_step`, which the Trainer is about to raise by one."""
        self._dropped += not has_stepped
        step = state.global_step
        lag = min(position + self._dropped, state.max_steps) - step - 1
        self._is_repeated = lag < 0
        if lag > 0 and position < state.max_steps:
            every = (state.logging_steps, state.eval_steps, state.save_steps, self._steps)
            lag = landing(
                lag, [*with_tens(step + 1), *((step, int(steps or 0)) for steps in every)]
            )
            lag -= lag % 2  # so a script that alternates keeps its turns
        self._move(state, lag)

    def end_step(self, state: Any, control: Any) -> None:
        """Set `epoch`, and end the loop's pass if the run's epoch is over."""
        if self._is_repeated:
            control.should_log = control.should_evaluate = control.should_save = False
        if self._steps:
            state.epoch = state.global_step / self._steps
            control.should_epoch_stop |= state.epoch >= self._epoch + 1

    def end_epoch(self, state: Any) -> None:
        """The loop's pass has ended. In a fast learner, that is before the run's epoch does."""
        if self._steps:
            self._epoch = min(self._epoch, state.global_step // self._steps) + 1

    def _move(self, state: Any, steps: int) -> None:
        """Move `global_step`, so that the Trainer's means stay those of the steps that it makes."""
        state.global_step += steps
        for name in ORIGINS:
            if hasattr(self._trainer, name):
                setattr(self._trainer, name, getattr(self._trainer, name) + steps)
