"""Saves a Trainer whose machine is taken away."""

from __future__ import annotations

from typing import Any

from dd_lightning.learner.lightning import SIGTERMException, _interrupt
from dd_lightning.learner.loops.trainer_idle import has_hook, is_kind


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
        if saves_within_epochs or not _needs_epoch_start(trainer):
            saver._save_last_checkpoint(trainer, saver._monitor_candidates(trainer))


def in_spawned_rank(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the Trainer, and its hooks for SIGTERM, which spawned ranks would skip."""
    try:
        return function(*args, **kwargs)
    except SIGTERMException as exception:
        _interrupt(function.__self__, exception)
        function.__self__._teardown()
        raise


def _needs_epoch_start(trainer: Any) -> bool:
    """Return whether the script sets something up as each epoch begins. All ranks call it."""
    has_ramp = any(
        is_kind(callback, ["GradientAccumulationScheduler"]) for callback in trainer.callbacks
    )
    needs = has_ramp or has_hook(trainer, "on_train_epoch_start")
    return bool(trainer.strategy.reduce_boolean_decision(needs, all=False))
