"""Chooses the epoch in which a late Trainer without a checkpoint begins, and what to warn of."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from dd_lightning.learner.announcement import START_HOOK
from dd_lightning.learner.checkpoints import can_skip
from dd_lightning.learner.guesses.awaited_epoch import may_await_epoch
from dd_lightning.learner.guesses.code import functions_of, methods_of, names_in, names_used
from dd_lightning.learner.loops.trainer_schedules import EpochPlan
from dd_lightning.protocol.messages import Remark

START_HOOKS = ("on_train_start", "on_train_epoch_start")
EARLY_HOOKS = ("setup", "on_fit_start")  # they run before the learner can join
STEP_ANEW = (
    "a learner that joins late without a checkpoint counts `global_step` from 0. Compute warm-ups "
    "and phases from `trainer.strategy.schedule_step`, which follows the run."
)
EPOCH_ANEW = (
    "a learner that joins late without a checkpoint counts `current_epoch` from 0, since {why}. "
    'Compute phases from `trainer.strategy.schedule_step`, or choose start_epoch="zero" or "run".'
)
EPOCH_UNKNOWN = (
    "a learner that joins late without a checkpoint counts `current_epoch` from 0, since its "
    'loader has no length. start_epoch="zero" says that this is intended.'
)
EPOCH_SKIPPED = (
    "a learner that joins late begins in the run's epoch, so code that waits for an earlier "
    '`current_epoch` never runs. If there is such code, pass start_epoch="zero"; otherwise '
    'start_epoch="run" silences this message.'
)
EARLY_COPY = (
    "{name} makes a copy before this late learner has the global weights. That is right for a "
    "fixed reference model. Make an EMA in `on_train_start`, or as a submodule of the model. "
    'start_weights="global" ends this warning.'
)


def has_start_hooks(trainer: Any) -> bool:
    """Return whether code of the script runs at the start of training."""
    return any(_defining(trainer, hook) for hook in START_HOOKS)


def needs_epoch_start(trainer: Any) -> bool:
    """Return whether the script sets something up as each epoch begins. All ranks call it."""
    kinds = {base.__name__ for callback in trainer.callbacks for base in type(callback).__mro__}
    needs = "GradientAccumulationScheduler" in kinds or _defining(trainer, "on_train_epoch_start")
    return bool(trainer.strategy.reduce_boolean_decision(bool(needs), all=False))


def start_hook_warnings(trainer: Any) -> list[str]:
    """Return a warning if the script has a hook that sees the global weights."""
    for hook in START_HOOKS:
        if names := _defining(trainer, hook):
            return [START_HOOK.format(hook=hook, names=", ".join(names))]
    return []


def follow_epoch(trainer: Any, plan: EpochPlan, position: int) -> list[Remark]:
    """Set `current_epoch` as the option `start_epoch` says, and return what the run is to say."""
    choice = trainer.strategy.options.start_epoch
    epoch, _ = plan.locate(position)
    obstacle = next(_obstacles(trainer), "") if choice == "auto" else ""
    if trainer.strategy.reduce_boolean_decision(bool(obstacle), all=False):
        obstacle = obstacle or "a callback of another rank depends on the epoch"
    elif choice != "zero":
        set_epoch(trainer, epoch)
    return list(_remarks(trainer, epoch, obstacle))


def set_epoch(trainer: Any, epoch: int) -> None:
    """Make this the epoch that the Trainer begins next."""
    progress = trainer.fit_loop.epoch_progress
    for tracker in (progress.total, progress.current):
        tracker.ready = tracker.started = tracker.processed = tracker.completed = epoch


def may_skip_epochs(trainer: Any) -> bool:
    """Return whether no code of the script seems to wait for one epoch. All ranks call it."""
    choice = trainer.strategy.options.start_epoch
    awaits = choice == "zero" or (choice == "auto" and any(map(may_await_epoch, _owners(trainer))))
    return not trainer.strategy.reduce_boolean_decision(awaits, all=False)


def _remarks(trainer: Any, run_epoch: int, obstacle: str) -> Iterator[Remark]:
    """Yield warnings for the counters that the script's code names, and notes for the others."""
    options = trainer.strategy.options
    owners = _owners(trainer)
    functions = [function for owner in owners for function in functions_of(owner)]
    names = {name for function in functions for name in names_in(function.__code__)}
    yield Remark(0, STEP_ANEW, is_note="global_step" not in names or options.sets_rates)

    reads_epoch = "current_epoch" in names or any(map(may_await_epoch, owners))
    if math.isinf(trainer.num_training_batches) and options.start_epoch != "zero":
        yield Remark(0, EPOCH_UNKNOWN, is_note=not reads_epoch)
    elif run_epoch and options.start_epoch == "auto":
        text = EPOCH_ANEW.format(why=obstacle) if obstacle else EPOCH_SKIPPED
        yield Remark(0, text, is_note=not reads_epoch)

    if options.start_weights == "auto":
        for owner in owners:
            if names_used(owner, EARLY_HOOKS) & {"deepcopy", "clone", "state_dict"}:
                yield Remark(0, EARLY_COPY.format(name=type(owner).__name__))


def _obstacles(trainer: Any) -> Iterator[str]:
    if trainer.reload_dataloaders_every_n_epochs:
        yield "its Trainer has `reload_dataloaders_every_n_epochs`"
    if can_skip(trainer.datamodule):
        yield "its DataModule has `skip_to`"
    for owner in filter(may_await_epoch, _owners(trainer)):
        yield f"{type(owner).__name__} may act in an epoch that would be skipped"


def _defining(trainer: Any, hook: str) -> list[str]:
    """Return the class names of the script's module and callbacks that define a hook."""
    return [
        type(owner).__name__
        for owner in _owners(trainer)
        if hook in dict(methods_of(type(owner))) or hook in getattr(owner, "__dict__", ())
    ]


def _owners(trainer: Any) -> list[Any]:
    everything = (trainer.lightning_module, *trainer.callbacks)
    return [owner for owner in everything if not type(owner).__module__.startswith("dd_lightning.")]
