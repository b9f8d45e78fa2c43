"""Makes the loops of Lightning's Trainer follow the run's progress.

A strategy has no hooks for this, so the loops are subclassed during a fit.
The subclasses end training by the learner's position in the run, while `trainer.max_steps` keeps
the script's value.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from dd_lightning.learner.clock.schedulers import Schedule
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import Callback, LambdaCallback
from dd_lightning.learner.loops.trainer_end import LastStep
from dd_lightning.learner.loops.trainer_place import FirstBatch
from dd_lightning.learner.loops.trainer_schedules import EpochPlan, TrainerSchedule


class UncopiedCallback(Callback):
    """A callback of ours, which does nothing in copies and pickles of the Trainer."""

    def __reduce__(self) -> tuple[Any, ...]:
        return Callback, ()


class FirstCallback(UncopiedCallback, LambdaCallback):
    """Calls the strategy before the user's callbacks."""


class _Loop:
    """Stands before one of Lightning's loop classes. A copy of the loop is Lightning's own."""

    trainer: Any

    @property
    def _ours(self) -> TrainerLoops:
        loops: TrainerLoops = self.trainer.strategy._loops
        return loops

    @property
    def _plain(self) -> Any:
        return super()

    def __reduce__(self) -> tuple[Any, ...]:
        return object.__new__, type(self).__bases__[1:], self.__getstate__()


class _FitLoop(_Loop):
    def run(self) -> None:
        self._plain.run()
        self.trainer.strategy._after_loop()

    def on_advance_end(self) -> None:
        self._plain.on_advance_end()
        self.trainer.strategy._after_epoch()

    @property
    def done(self) -> bool:
        with self._ours.limit_of_the_run():
            return bool(self._plain.done)


class _EpochLoop(_Loop):
    @property
    def _is_training_done(self) -> bool:
        with self._ours.limit_of_the_run():
            return bool(self._plain._is_training_done)

    def reset(self) -> None:
        first = self._ours.first_batch
        with contextlib.nullcontext() if first is None else first.after_reset(self):
            self._plain.reset()

    def advance(self, *args: Any, **kwargs: Any) -> None:
        self._plain.advance(*args, **kwargs)
        if self._ours.has_started:
            self._ours.after_batch()

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        with self._ours.updating(interval, update_plateau_schedulers):
            self._plain.update_lr_schedulers(interval, update_plateau_schedulers)

    def _should_check_val_fx(self, *args: Any) -> bool:
        is_due = functools.partial(self._plain._should_check_val_fx, *args)
        last = self._ours.last_step
        return bool(is_due() if last is None else last.validates(is_due, self._ours.has_validated))


class _ValidationLoop(_Loop):
    def run(self) -> Any:
        return self.trainer.strategy._validate(self._plain.run)


@functools.cache
def _subclass(ours: type, theirs: type) -> type:
    return type(theirs.__name__, (ours, theirs), {})


class TrainerLoops:
    """Connects the loops of one fit with its learner, until `release`.

    Args:
        first_step: the Trainer's `global_step` at position 0.
        is_training: returns False during a search of the `Tuner`, which uses the same loops.
        after_batch: is called when all hooks of a batch have run.
    """

    def __init__(
        self,
        trainer: Any,
        learner: Learner,
        first_step: int,
        is_training: Callable[[], bool],
        after_batch: Callable[[], None],
    ) -> None:
        self._trainer = trainer
        self._learner = learner
        self._is_training = is_training
        self.after_batch = after_batch
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._plan: EpochPlan | None = None
        self._has_ended = False
        self.first_step = first_step
        self.has_validated = False
        self.first_batch: FirstBatch | None = None  # of a learner whose data goes on
        self.last_step: LastStep | None = None  # of a learner that ends at another step of its own
        epoch_loop = trainer.fit_loop.epoch_loop
        self._loops = trainer.fit_loop, epoch_loop, epoch_loop.val_loop
        for loop, ours in zip(self._loops, (_FitLoop, _EpochLoop, _ValidationLoop), strict=True):
            loop.__class__ = _subclass(ours, loop.__class__)

    def release(self) -> None:
        """Give the loops their own classes back."""
        for loop in self._loops:
            loop.__class__ = type(loop).__bases__[1]

    @property
    def has_started(self) -> bool:
        """Whether the learner trains."""
        return self._learner.counter is not None and self._is_training()

    # ------------------------------------------------------------------ the end

    @property
    def is_at_max_steps(self) -> bool:
        """Whether a plain Trainer would have reached its `max_steps` at this position."""
        trainer = self._trainer
        learner = self._learner
        per_step = 1.0  # under manual optimization `global_step` counts the steps of all optimizers
        made = learner.start_step + learner.own_steps
        if not self._is_automatic and made:
            per_step = (trainer.global_step - self.first_step) / made
            per_step = min(per_step, len(trainer.optimizers))
        plain_step = trainer.global_step + learner.skipped_steps * per_step
        return bool(0 < trainer.max_steps <= plain_step)

    @property
    def has_ended(self) -> bool:
        """Whether the run's end or `max_steps` forbids another step."""
        return self._has_ended or self.is_at_max_steps

    def end(self) -> None:
        """Stop training before the next step, regardless of `min_steps` and `min_epochs`."""
        self._has_ended = True
        trainer = self._trainer
        learner = self._learner
        is_told = learner.session is not None and learner.session.finish_reason
        if is_told or learner.max_steps != trainer.max_steps:  # `max_steps` is no early stop
            trainer.should_stop = True

    def catch_up_with_last_step(self) -> None:
        """If this batch was the last, do what the plain Trainer does after its last one."""
        trainer = self._trainer
        learner = self._learner
        if not (learner.skipped_steps and self.has_ended) or self.last_step is not None:
            return
        if trainer.should_stop and not self.is_at_max_steps:
            return
        position = learner.read_position()
        if not self._is_automatic:  # Lightning's loops then count each batch as a step
            batches = trainer.fit_loop.epoch_loop.total_batch_idx + 1
            position = round(trainer.max_steps * batches / max(1, trainer.global_step))
            position -= self.first_step
        self.last_step = LastStep(trainer, self.plan, position)
        self.last_step.save(by_epochs=False)
        self.last_step.log()

    @contextlib.contextmanager
    def limit_of_the_run(self) -> Iterator[None]:
        """Replace the loop's `max_steps` in a `with` block, so that the run decides when it ends.

        No code of the script runs while Lightning compares its step with this limit.
        """
        loop = self._trainer.fit_loop.epoch_loop
        given = loop.max_steps
        if self._is_training():
            # a learner that comes after the end enters the loop, to get the final weights
            is_due = self._plan is not None or loop.global_step >= given
            loop.max_steps = loop.global_step if self.has_ended and is_due else -1
        try:
            yield
        finally:
            loop.max_steps = given

    # ------------------------------------------------------------------ optimizers and schedulers

    @property
    def plan(self) -> EpochPlan:
        """The lengths of the epochs. Read it only once the training data is set up."""
        if self._plan is None:
            self._plan = EpochPlan(self._trainer, self.first_step)
        return self._plan

    def read_optimizers(self) -> None:
        """Give the learner the optimizers and schedulers that the Trainer has now."""
        trainer = self._trainer
        learner = self._learner
        configs = sorted(trainer.lr_scheduler_configs, key=lambda config: config.interval != "step")
        schedulers = [config.scheduler for config in configs]
        if self._is_automatic:
            known = self._schedules()
            module = trainer.lightning_module
            schedulers = [
                known.get(id(config.scheduler)) or TrainerSchedule(config, module, self.plan)
                for config in configs
            ]
        learner.use(trainer.optimizers, schedulers)

    def _schedules(self) -> dict[int, Schedule]:
        return {id(schedule.given): schedule for schedule in self._learner.schedulers}

    @contextlib.contextmanager
    def updating(self, interval: str, is_for_plateau: bool) -> Iterator[None]:
        """Wrap the Trainer's update of its schedulers.

        If the learner has strayed from its own count, the Trainer's scheduler steps are replaced by
        those that lead to the learner's position.
        """
        configs = self._trainer.lr_scheduler_configs
        has_work = any(config.reduce_on_plateau or not is_for_plateau for config in configs)
        if not (has_work and self._is_automatic and self.has_started):
            yield
            return
        learner = self._learner
        loop = self._trainer.fit_loop.epoch_loop
        self.read_optimizers()
        schedules = learner.rates.schedules
        schedules.observe(learner.own_steps)
        with self._gate(is_open=not (schedules.has_strayed or learner.skipped_steps)):
            yield
        schedules.accept_rates()
        if not is_for_plateau and (interval == "epoch" or not loop._num_ready_batches_reached()):
            self.plan.observe()
            learner.follow_schedules()

    @contextlib.contextmanager
    def _gate(self, is_open: bool) -> Iterator[None]:
        """Intercept the Trainer's calls of `lr_scheduler_step` inside a `with` block.

        If `is_open`, each call runs and is counted. Otherwise calls are dropped, except those for
        schedulers that cannot follow the run.
        """
        module = self._trainer.lightning_module
        known = self._schedules()
        hook = module.lr_scheduler_step
        is_attribute = "lr_scheduler_step" in vars(module)

        def gate(scheduler: Any, metric: Any) -> None:
            if is_open or known[id(scheduler)].obstacle:
                hook(scheduler, metric)
                known[id(scheduler)].at += 1

        vars(module)["lr_scheduler_step"] = gate
        try:
            yield
        finally:
            vars(module)["lr_scheduler_step"] = hook
            if not is_attribute:
                del vars(module)["lr_scheduler_step"]
