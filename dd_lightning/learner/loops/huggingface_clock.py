"""Keeps `global_step` and `epoch` of Hugging Face's Trainer at the run's (see docs/clock.md)."""

from __future__ import annotations

import contextlib
import functools
import math
import sys
from collections.abc import Callable
from typing import Any

from torch import Tensor
from transformers import EarlyStoppingCallback, TrainerCallback, TrainerControl

from dd_lightning.learner.clock.landing import NEAR, landing, with_tens
from dd_lightning.learner.clock.milestones import Milestones
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.loops.repeats import Repeats, phase_of
from dd_lightning.learner.loops.trainer_idle import is_ours
from dd_lightning.learner.loops.trainer_return import Phase
from dd_lightning.learner.process.past_files import Moment
from dd_lightning.learner.state.epoch_hooks import copies_of_buffers
from dd_lightning.learner.wrappers import copy_with

# The Trainer divides its sums of losses by the steps since these. Older versions lack the second.
ORIGINS = ("_globalstep_last_logged", "_initial_global_step")
BETWEEN_EPOCHS = ("on_epoch_begin", "on_epoch_end", "on_evaluate")


def without_last_epoch(count: Callable[..., tuple[Any, ...]], *args: Any, **kwargs: Any) -> Any:
    """Return the Trainer's lengths without a limit to its passes, since it may repeat steps."""
    return sys.maxsize, *count(*args, **kwargs)[1:]


class StateClock:
    """Moves a `TrainerState`. The Trainer's loop only provides the batches.

    It passes on the Trainer's events until the training ends, so all callbacks see the run's
    counters, whatever their order.
    """

    def __init__(self, trainer: Any, learner: Learner, loader: Any) -> None:
        self._trainer = trainer
        self._learner = learner
        self._state = state = trainer.state
        # in an epoch; 0 if the data has no length
        self._steps = math.ceil(length_of(loader) / trainer.args.gradient_accumulation_steps)
        self._epoch = 0  # the one whose end the callbacks hear of next
        self._is_in_epoch = False  # they have heard of its beginning
        self._dropped = 0  # steps that only the Trainer has counted, as after an overflow
        self._beginning: Phase | None = None
        self._buffers: dict[str, Tensor] = {}  # at that beginning
        self._is_placed = False
        self._milestones = Milestones(self._learner.group)
        self._watching = contextlib.ExitStack()  # from a step's beginning to its end
        self._missed = range(0)  # the steps that a late learner has skipped, until its first ends
        self._repeats = Repeats()
        self.is_repeated = False
        learner.adapter.passes_epochs = bool(self._steps)
        if self._steps:
            self._epoch = state.global_step // self._steps
            state.num_train_epochs = math.ceil(state.max_steps / self._steps)
        trainer.callback_handler.call_event = self._pass_on
        if "log" not in vars(trainer):
            trainer.log = functools.partial(_log_at_rising_steps, trainer)
        learner.shown_position = lambda: int(state.global_step) - self._dropped

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_beginning": None, "_watching": contextlib.ExitStack()}

    @property
    def _lag(self) -> int:
        """By how many steps `global_step` is behind the run, which waits at its last step."""
        position = self._learner.read_position() + self._dropped
        return int(min(position, self._state.max_steps - 1) - self._state.global_step)

    def _pass_on(self, event: str, args: Any, state: Any, control: Any, **parts: Any) -> Any:
        """Stands for the handler's `call_event`. A pass may end before the run's epoch does."""
        handler = self._trainer.callback_handler
        if event == "on_epoch_begin":
            if self._is_in_epoch:
                return control
            self._is_in_epoch = True
            if self._beginning is None:
                self._beginning = Phase(handler.model, filter(_is_taken_back, handler.callbacks))
                self._buffers = copies_of_buffers(self._learner.epoch_hooks.module)
        elif event == "on_step_begin":
            may_look = self._before_step()
            self._watching.enter_context(self._milestones.step(state, "global_step", 1, may_look))
        elif event == "on_step_end":
            if self._steps:
                state.epoch = state.global_step / self._steps
                control.should_epoch_stop |= state.epoch >= self._epoch + 1
            self._milestones.passed = 0
            with self._watching:
                control = type(handler).call_event(handler, event, args, state, control, **parts)
            self._end_missed_steps()
            return control
        elif event == "on_epoch_end":
            if self._steps and not (control.should_epoch_stop or control.should_training_stop):
                return control
            self._is_in_epoch = False
            self._epoch = int(state.epoch or 0)
        elif event == "on_train_end":
            del handler.call_event
        is_between = event in BETWEEN_EPOCHS
        with self._learner.epoch_hooks.watching() if is_between else contextlib.nullcontext():
            return type(handler).call_event(handler, event, args, state, control, **parts)

    def _before_step(self) -> bool:
        """Go to the step that is made next, and return whether it may be watched."""
        state = self._state
        self._watching.close()  # a callback may have stopped an epoch within a step
        self._learner.resume()
        if goes_back := self._lag < -NEAR:
            self._go_back()
        lag = self._lag
        is_cut = False
        if self._is_placed and not self._learner.is_done_at(self._learner.read_position()):
            step = state.global_step
            every = (state.logging_steps, state.eval_steps, state.save_steps, self._steps)
            intervals = [*with_tens(step), *((step, int(steps or 0)) for steps in every)]
            lag = landing(max(0, lag), intervals + self._milestones.intervals(step))
            most = self._milestones.steps_before(step) if self._has_step_callbacks else lag
            is_cut = most < lag
            lag = int(min(lag, most))
            lag -= lag % 2  # so a script that alternates keeps its turns
        step = state.global_step + lag
        may_have_milestones = lag > 0 and self._has_step_callbacks
        if not self._is_placed and (may_have_milestones or self._misses_an_epoch(step)):
            self._learner.start()
            if not goes_back:
                self._learner.hold_weights()
            self._missed = range(state.global_step, step) if may_have_milestones else range(0)
            self._milestones = self._pass_milestones(step, "on_step_begin", self._go_to)
            self._milestones.look_again()
            is_cut = True
        self._is_placed = True
        self._go_to(step)
        self._learner.epoch_hooks.undo()
        return is_cut

    @property
    def _step_callbacks(self) -> list[Any]:
        """The script's callbacks that hear of a step's beginning or end."""
        return [
            own
            for own in filter(_is_taken_back, self._trainer.callback_handler.callbacks)
            if type(own).on_step_begin is not TrainerCallback.on_step_begin
            or type(own).on_step_end is not TrainerCallback.on_step_end
        ]

    @functools.cached_property
    def _has_step_callbacks(self) -> bool:
        """Whether any rank has some. All ranks ask at the same step."""
        has_any = bool(self._step_callbacks)
        group = self._learner.group
        return has_any if group is None else any(row[0] for row in group.all_gather([has_any]))

    def _pass_milestones(self, step: int, event: str, go_to: Callable[[int], None]) -> Milestones:
        """Tell them of the steps before this one at which they change the script's course."""
        state = self._state
        milestones = Milestones(self._learner.group)
        while (missed := state.global_step + milestones.steps_before(state.global_step)) < step:
            go_to(int(missed))
            with milestones.step(state, "global_step", 1, may_look=True):
                self._tell(self._step_callbacks, event)
            self._move(1)
        return milestones

    def _end_missed_steps(self) -> None:
        """Make up for `on_step_end` of the missed steps, if the first step has tested for one.

        Other scripts hear only of real steps, which they may count, or whose results they read.
        """
        missed = self._missed
        self._missed = range(0)
        if not missed:
            return
        is_tested = max(1, missed.start) < self._milestones.passed
        if (group := self._learner.group) is not None:
            is_tested = any(row[0] for row in group.all_gather([is_tested]))
        if is_tested and not self._learner.has_finished:
            step = self._state.global_step
            self._learner.hold_weights()
            self._show(missed.start + 1)
            self._pass_milestones(missed.stop + 1, "on_step_end", self._show)
            self._show(step)
            self._learner.epoch_hooks.undo()
            self._milestones.look_again()

    def _show(self, step: int) -> None:
        """Put `global_step` and `epoch` at this step."""
        self._move(step - self._state.global_step)
        if self._steps:
            self._state.epoch = step / self._steps

    def _misses_an_epoch(self, step: int) -> bool:
        return bool(self._steps) and self._epoch < step // self._steps

    def after_step(self, has_stepped: bool) -> None:
        """Take back a step that the run has not made, or go to the last if the run has ended.

        The Trainer is about to raise `global_step` by one.
        """
        state = self._state
        self._dropped += not has_stepped
        position = self._learner.read_position()
        handler = self._trainer.callback_handler
        callbacks = filter(_is_taken_back, handler.callbacks)
        self.is_repeated = self._repeats.after_step(
            position + self._dropped - state.global_step,
            state.global_step + 1 >= state.max_steps,
            phase_of(handler.model, callbacks, self._learner.optimizers),
            self._learner.group,
        )
        if self.is_repeated:
            self._move(-1)
        elif position >= state.max_steps:
            self._go_to(state.max_steps - 1)

    def _go_to(self, step: int) -> None:
        """Tell the callbacks of the epochs on the way, in order and on the global weights."""
        state = self._state
        while self._misses_an_epoch(step):
            self._learner.start()
            self._epoch += 1
            self._move(self._epoch * self._steps - state.global_step)
            state.epoch = float(self._epoch)
            self._call("on_epoch_end")
            self._call("on_epoch_begin")
        self._show(step)

    def _go_back(self) -> None:
        """Begin the first epoch again, and forget a best score that the rollback has undone."""
        state = self._state
        assert self._beginning is not None  # an epoch has begun
        self._learner.hold_weights()
        self._beginning.restore()
        self._learner.epoch_hooks.go_back(self._buffers)
        if (state.best_global_step or 0) > self._learner.read_position():
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None
        self._move(-state.global_step)
        self._epoch = self._dropped = state.epoch = 0
        self._is_placed = False
        self._call("on_epoch_begin")

    def _call(self, event: str) -> None:
        """Call the script's callbacks. What they ask for, such as a save, is not done."""
        callbacks = self._trainer.callback_handler.callbacks
        with self._learner.epoch_hooks.watching():
            self._tell([callback for callback in callbacks if not is_ours(callback)], event)

    def _tell(self, callbacks: list[Any], event: str) -> None:
        handler = copy_with(self._trainer.callback_handler, callbacks=callbacks)
        arguments = self._trainer.args, self._state, TrainerControl()
        is_past = self._lag > NEAR and event != "on_epoch_begin"  # which may prepare its data
        epoch = max(0, math.ceil(self._state.epoch or 0) - 1)
        step = int(self._state.global_step)
        moment = Moment(epoch, step, self._learner.own_steps, event not in BETWEEN_EPOCHS)
        with self._learner.past_files.kept(moment) if is_past else contextlib.nullcontext():
            type(handler).call_event(handler, event, *arguments)

    def _move(self, steps: int) -> None:
        """Move `global_step`, so that the Trainer's means stay those of the steps that it makes."""
        self._state.global_step += steps
        for name in ORIGINS:
            if hasattr(self._trainer, name):
                setattr(self._trainer, name, getattr(self._trainer, name) + steps)


def _is_taken_back(callback: Any) -> bool:
    """Return False for our callbacks, and for the library's loggers and progress bars."""
    is_of_library = type(callback).__module__.startswith("transformers.")
    return isinstance(callback, EarlyStoppingCallback) or not (is_of_library or is_ours(callback))


def _log_at_rising_steps(trainer: Any, *args: Any, **kwargs: Any) -> None:
    """Log what follows a rollback right after the last entry, since loggers drop falling steps."""
    state = trainer.state
    step = state.global_step
    last = state.log_history[-1].get("step", 0) if state.log_history else 0
    state.global_step = step if step >= last else last + 1
    try:
        type(trainer).log(trainer, *args, **kwargs)
    finally:
        state.global_step = step
