"""Gives a slow, late or fast learner the end of a plain fit.

Lightning validates, saves and logs at intervals of the learner's own steps and epochs. Scripts
choose intervals that fall on `max_steps`, but such a learner ends at another step of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dd_lightning.learner.lightning import SIGTERMException, _interrupt
from dd_lightning.learner.loops.trainer_late import needs_epoch_start
from dd_lightning.learner.loops.trainer_schedules import EpochPlan


class LastStep:
    """Does what is due at `position`, where the plain Trainer ends."""

    def __init__(self, trainer: Any, plan: EpochPlan, position: int) -> None:
        self._trainer = trainer
        self._plan = plan
        self._position = position
        self._validates = False

    def validates(self, is_due: Callable[[], bool], has_validated: bool) -> bool:
        """Return whether to validate now. A learner that has skipped all validations makes one."""
        with self._plan.counters_at(self._position):
            self._validates = is_due() or (self._trainer.enable_validation and not has_validated)
        return self._validates

    def log(self) -> None:
        """Hand the last step's metrics to the loggers."""
        connector = self._trainer._logger_connector
        step = self._plan.first_step + self._position
        if _falls_on(step, self._trainer.log_every_n_steps) and not connector.should_update_logs:
            connector.log_metrics(connector.metrics["log"])

    def save(self, by_epochs: bool) -> None:
        """Have each `ModelCheckpoint` save whose interval in steps, or also in epochs, is over."""
        trainer = self._trainer
        epochs = self._plan.locate(self._position - 1)[0] + 1
        for saver in trainer.checkpoint_callbacks:
            is_due = _falls_on(trainer.max_steps, getattr(saver, "_every_n_train_steps", 0))
            if by_epochs and _falls_on(epochs, getattr(saver, "_every_n_epochs", 0)):
                is_due = self._validates or saver._should_save_on_train_epoch_end(trainer)
            if is_due and not saver._should_skip_saving_checkpoint(trainer):
                metrics = saver._monitor_candidates(trainer)
                if saver.monitor is None or saver.monitor in metrics:
                    saver._save_topk_checkpoint(trainer, metrics)
                    saver._save_last_checkpoint(trainer, metrics)


def save_last(trainer: Any) -> None:
    """Bring the script's `last.ckpt` up to date, as its machine is taken away.

    Unlike `save_on_exception`, this leaves no further file, and never stores a spoilt state.
    Lightning resumes within an epoch without `on_train_epoch_start`. So a script that needs that
    hook, and saves only at the ends of epochs, keeps its file.
    """
    loop = trainer.fit_loop
    epochs = loop.epoch_progress.current
    if epochs.completed == epochs.started and loop._combined_loader._state_dicts():
        return  # the state of a loader that has run out would leave the next epoch empty
    for saver in trainer.checkpoint_callbacks:
        keeps_last = getattr(saver, "save_last", None) is True  # a link needs another file
        if not keeps_last or saver._should_skip_saving_checkpoint(trainer):
            continue
        saves_within_epochs = saver._every_n_train_steps or saver._train_time_interval
        if saves_within_epochs or not needs_epoch_start(trainer):
            saver._save_last_checkpoint(trainer, saver._monitor_candidates(trainer))


def in_spawned_rank(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the Trainer, and its hooks for SIGTERM, which spawned ranks would skip."""
    try:
        return function(*args, **kwargs)
    except SIGTERMException as exception:
        _interrupt(function.__self__, exception)
        function.__self__._teardown()
        raise


def _falls_on(count: int, interval: int) -> bool:
    return interval > 0 and count % interval == 0
