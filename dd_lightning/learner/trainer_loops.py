"""Makes the loops of Lightning's Trainer follow the run's progress.

A strategy has no hooks for this, so the fit loop and the epoch loop are subclassed during a fit.
The subclasses end training by the learner's position in the run, while `trainer.max_steps` keeps
the script's value.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.schedulers import Schedule
from dd_lightning.learner.trainer_schedules import EpochPlan, TrainerSchedule


class TrainerLoops:
    """Connects the loops of one fit with its learner, until `release`.

    Args:
        is_training: returns False during a search of the `Tuner`, which uses the same loops.
        after_batch: is called when all hooks of a batch have run.
    """

    def __init__(
        self,
        trainer: Any,
        learner: Learner,
        is_training: Callable[[], bool],
        after_batch: Callable[[], None],
    ) -> None:
        self._trainer, self._learner = trainer, learner
        self._is_training, self._after_batch = is_training, after_batch
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._plan: EpochPlan | None = None
        self._has_ended = False
        self._first_step = 0 if learner.own_steps else trainer.global_step
        self._classes = type(trainer.fit_loop), type(trainer.fit_loop.epoch_loop)
        self._set_classes(*self._subclasses(*self._classes))

    def release(self) -> None:
        """Give the loops their own classes back."""
        self._set_classes(*self._classes)

    def _set_classes(self, fit_loop: type, epoch_loop: type) -> None:
        self._trainer.fit_loop.__class__ = fit_loop
        self._trainer.fit_loop.epoch_loop.__class__ = epoch_loop

    def _subclasses(self, fit_loop: Any, epoch_loop: Any) -> tuple[type, type]:
        loops = self

        class FitLoop(fit_loop):  # type: ignore[misc]
            @property
            def done(self) -> bool:
                with loops._limit_of_the_run():
                    return bool(super().done)

        class EpochLoop(epoch_loop):  # type: ignore[misc]
            @property
            def _is_training_done(self) -> bool:
                with loops._limit_of_the_run():
                    return bool(super()._is_training_done)

            def advance(self, *args: Any, **kwargs: Any) -> None:
                super().advance(*args, **kwargs)
                if loops._has_started:
                    loops._after_batch()

            def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
                with loops._updating(interval, update_plateau_schedulers):
                    super().update_lr_schedulers(interval, update_plateau_schedulers)

        return FitLoop, EpochLoop

    @property
    def _has_started(self) -> bool:
        return self._learner.counter is not None and self._is_training()

    # ------------------------------------------------------------------ the end

    @property
    def is_at_max_steps(self) -> bool:
        """Whether a plain Trainer would have reached its `max_steps` at this position."""
        trainer, learner = self._trainer, self._learner
        each = 1.0  # under manual optimization `global_step` counts the steps of all optimizers
        if not self._is_automatic and learner.own_steps:
            each = (trainer.global_step - self._first_step) / learner.own_steps
            each = min(each, len(trainer.optimizers))
        return bool(0 < trainer.max_steps <= trainer.global_step + learner.skipped_steps * each)

    @property
    def has_ended(self) -> bool:
        """Whether the run's end or `max_steps` forbids another step."""
        return self._has_ended or self.is_at_max_steps

    def end(self) -> None:
        """Stop training before the next step, regardless of `min_steps` and `min_epochs`."""
        self._has_ended = self._trainer.should_stop = True

    @contextlib.contextmanager
    def _limit_of_the_run(self) -> Iterator[None]:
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
            self._plan = EpochPlan(self._trainer, self._first_step)
        return self._plan

    def read_optimizers(self) -> None:
        """Give the learner the optimizers and schedulers that the Trainer has now."""
        trainer, learner = self._trainer, self._learner
        configs = sorted(trainer.lr_scheduler_configs, key=lambda one: one.interval != "step")
        schedulers = [config.scheduler for config in configs]
        if self._is_automatic:
            known, module = self._schedules(), trainer.lightning_module
            schedulers = [
                known.get(id(config.scheduler)) or TrainerSchedule(config, module, self.plan)
                for config in configs
            ]
        learner.use(trainer.optimizers, schedulers)

    def _schedules(self) -> dict[int, Schedule]:
        return {id(one.given): one for one in self._learner.schedulers}

    @contextlib.contextmanager
    def _updating(self, interval: str, is_for_plateau: bool) -> Iterator[None]:
        """Wrap the Trainer's update of its schedulers.

        If the learner has strayed from its own count, the Trainer's scheduler steps are replaced by
        those that lead to the learner's position.
        """
        configs = self._trainer.lr_scheduler_configs
        has_work = any(one.reduce_on_plateau or not is_for_plateau for one in configs)
        if not (has_work and self._is_automatic and self._has_started):
            yield
            return
        learner, loop = self._learner, self._trainer.fit_loop.epoch_loop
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
        module, known = self._trainer.lightning_module, self._schedules()
        hook, is_attribute = module.lr_scheduler_step, "lr_scheduler_step" in vars(module)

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
