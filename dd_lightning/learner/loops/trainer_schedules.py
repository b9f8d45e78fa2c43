"""The schedulers that Lightning's Trainer steps, moved through the module's `lr_scheduler_step`."""

from __future__ import annotations

import bisect
import contextlib
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dd_lightning.learner.clock.schedulers import NOT_BY_STEP, Schedule
from dd_lightning.lightnings import PACKAGES

UNFORESEEN = (
    "the number of batches or the gradient accumulation changes in epoch {epoch}. A slow or late "
    "learner cannot foresee that, so its {name} may be at another epoch than the others'. Use a "
    "schedule by steps."
)
NEGATIVE_LENGTH = (
    "its {name} has a negative length, so the learning rate does not decay as intended. If that "
    "comes from `trainer.max_epochs`, give the Trainer its `max_epochs` beside `max_steps`."
)
MOST_LISTED = 10_000  # later epochs count as equal in the length of a whole fit
ENDLESS = 2**62  # the batches of an epoch whose end has not been seen


def has_negative_length(scheduler: Any) -> bool:
    """Return whether one of torch's schedulers was given a length such as `max_epochs=-1`."""
    lengths = (getattr(scheduler, name, None) for name in ("T_max", "total_iters"))
    if any(isinstance(length, int | float) and length < 0 for length in lengths):
        return True
    return any(map(has_negative_length, getattr(scheduler, "_schedulers", ())))


class Epoch(NamedTuple):
    """The length of one pass over the data."""

    batches: int
    accumulated: int  # batches in one optimizer step

    @property
    def steps(self) -> int:
        return -(-self.batches // self.accumulated)

    def calls(self, steps: int, frequency: int) -> int:
        """Count the calls to a scheduler with this `frequency` in the epoch's first `steps` steps.

        The Trainer calls it after steps that end at a batch whose number `frequency` divides.
        """
        batches = min(steps * self.accumulated, self.batches)
        is_last_one_too = batches % self.accumulated and not batches % frequency
        calls = batches // math.lcm(self.accumulated, frequency)
        return calls + 1 if is_last_one_too else calls


class EpochPlan:
    """Tells in which epoch and batch a plain Trainer is after a number of steps.

    Epochs that this learner has been through are remembered. Later ones are taken to be like the
    last, with the accumulation that a `GradientAccumulationScheduler` has planned for them.

    Attributes:
        first_step: the Trainer's `global_step` at position 0, which is above 0 in a second fit.
        surprise: the first epoch that was not as expected.
    """

    def __init__(self, trainer: Any, first_step: int) -> None:
        self._trainer = trainer
        self.first_step = first_step
        self.surprise: int | None = None
        batches = min(trainer.num_training_batches, ENDLESS)
        self._changes = {0: Epoch(max(1, batches), trainer.accumulate_grad_batches)}
        ramps = (
            getattr(callback, "get_accumulate_grad_batches", None) for callback in trainer.callbacks
        )
        self._ramp: Callable[[int], int] | None = next(filter(None, ramps), None)
        self._totals: dict[int, list[int]] = {}  # calls before each epoch, by frequency

    def __getitem__(self, number: int) -> Epoch:
        epoch = self._changes[max(epoch for epoch in self._changes if epoch <= number)]
        return epoch._replace(accumulated=self._ramp(number)) if self._ramp else epoch

    def observe(self) -> None:
        """Note the length of the current epoch. Call it after each batch."""
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        number = trainer.current_epoch
        expected = self[number]
        batches = trainer.num_training_batches
        if loop._num_ready_batches_reached():
            batches = loop.batch_idx + 1
        elif math.isinf(batches):
            batches = expected.batches
        epoch = Epoch(batches, trainer.accumulate_grad_batches)
        if epoch != expected:
            is_first_end = expected.batches == ENDLESS
            self._changes[0 if is_first_end else number] = epoch
            self._totals.clear()
            if self.surprise is None and not is_first_end:
                self.surprise = number

    def calls_before(self, number: int, frequency: int = 1) -> int:
        """Count the calls to a scheduler with this `frequency` in all epochs before epoch `number`.

        At frequency 1 that is the number of optimizer steps.
        """
        totals = self._totals.setdefault(frequency, [0])
        while len(totals) <= number:
            epoch = self[len(totals) - 1]
            totals.append(totals[-1] + epoch.calls(epoch.steps, frequency))
        return totals[number]

    def steps_of(self, epochs: int) -> int:
        """Return the number of optimizer steps in the first `epochs` epochs.

        Epochs beyond `MOST_LISTED` are extrapolated, because scripts pass huge numbers to mean no
        limit.
        """
        listed = min(epochs, MOST_LISTED)
        return self.calls_before(listed) + (epochs - listed) * self[listed].steps

    def locate(self, position: int) -> tuple[int, int]:
        """Return the epochs that are complete at a position, and the steps made since."""
        step = max(0, self.first_step + position)
        starts = self._totals.setdefault(1, [0])
        while starts[-1] <= step:
            self.calls_before(len(starts))
        number = bisect.bisect_right(starts, step) - 1
        return number, step - starts[number]

    @contextlib.contextmanager
    def counters_at(self, position: int) -> Iterator[None]:
        """Set the Trainer's step, epoch and batch counters for the duration of a `with` block.

        They get the values that a plain Trainer has when it reaches `position`.
        """
        fit_loop = self._trainer.fit_loop
        number, steps = self.locate(position - 1)
        made = fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total
        epochs = fit_loop.epoch_progress.current
        progress = fit_loop.epoch_loop.batch_progress
        epoch = self[number]
        own = made.completed, epochs.completed, progress.current.ready
        own_totals = progress.total.ready, progress.is_last_batch
        batch = progress.current.ready = min((steps + 1) * epoch.accumulated, epoch.batches)
        made.completed = self.first_step + position
        epochs.completed = number
        progress.total.ready = number * epoch.batches + batch
        progress.is_last_batch = batch == epoch.batches
        try:
            yield
        finally:
            made.completed, epochs.completed, progress.current.ready = own
            progress.total.ready, progress.is_last_batch = own_totals

    def state(self) -> list[Any]:
        """Return plain values for the learner's checkpoint."""
        return [self.first_step, [[number, *epoch] for number, epoch in self._changes.items()]]

    def restore(self, state: list[Any]) -> None:
        """Continue from `state()`."""
        self.first_step, changes = state
        self._changes = {number: Epoch(*epoch) for number, *epoch in changes}
        self._totals.clear()


class TrainerSchedule(Schedule):
    """A scheduler that the Trainer steps by its `interval` and `frequency`."""

    def __init__(self, config: Any, module: Any, plan: EpochPlan) -> None:
        super().__init__(config.scheduler)
        self._config = config
        self._module = module
        self._plan = plan
        self._origin = self._first = 0  # it had made `_first` steps at position `_origin`
        if config.reduce_on_plateau:
            self.obstacle = f"it watches {config.monitor}, which only the loop knows"

    def begin(self, made: int, origin: int) -> None:
        self._origin = origin
        self._first = self.at

    def resume(self, made: int, position: int, saved: dict[str, Any] | None) -> None:
        if saved is not None and "plan" in saved:
            self.at, self._origin, self._first = saved["counts"]
            self._plan.restore(saved["plan"])
            return
        self._first = self._calls(0)
        if self._counter is None or not self._has_default_hook:
            self.at = self._calls(position)

    def state(self) -> dict[str, Any]:
        return {"counts": [self.at, self._origin, self._first], "plan": self._plan.state()}

    def look(self, made: int) -> bool:
        if self._plan.surprise is not None and not self._counts_steps_only:
            self.doubt = UNFORESEEN.format(epoch=self._plan.surprise, name=self.name)
            self.has_surprised = True
        elif not self._counts_steps_only:
            is_known = self._plan[0].batches < ENDLESS
            self.doubt = "" if is_known else NOT_BY_STEP.format(name=self.name)
        return False

    def target(self, position: int) -> int:
        if self._config.interval == "epoch" and self._plan[0].batches == ENDLESS:
            return self.at
        return self._first + max(0, self._calls(position) - self._calls(self._origin))

    def step(self, position: int) -> None:
        with self._plan.counters_at(position):
            hook = "lr_scheduler_step"  # `self.log` asks from which hook it is called
            before = self._module._current_fx_name
            self._module._current_fx_name = hook
            try:
                self._module.lr_scheduler_step(self.given, None)
            finally:
                self._module._current_fx_name = before

    def restart(self) -> None:
        with self._plan.counters_at(self._origin):
            super().restart()

    @property
    def can_jump(self) -> bool:
        return super().can_jump and self._counts_steps_only

    @property
    def _counts_steps_only(self) -> bool:
        config = self._config
        return (config.interval, config.frequency) == ("step", 1) and self._has_default_hook

    @property
    def _has_default_hook(self) -> bool:
        return bool(type(self._module).lr_scheduler_step.__module__.startswith(PACKAGES))

    def _calls(self, position: int) -> int:
        number, steps = self._plan.locate(position)
        frequency = int(self._config.frequency)
        if self._config.interval == "epoch":
            return number // frequency
        before = self._plan.calls_before(number, frequency)
        return before + self._plan[number].calls(steps, frequency)
