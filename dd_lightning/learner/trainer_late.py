"""Brings the Trainer of a late learner without a checkpoint to the run's epoch, or says why not."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from dd_lightning.learner.checkpoints import can_skip
from dd_lightning.learner.script_code import methods_of, names_used, tests_for_equality
from dd_lightning.learner.trainer_schedules import EpochPlan
from dd_lightning.protocol import Remark

START_HOOKS = ("on_train_start", "on_train_epoch_start")
EPOCH_HOOKS = ("on_train_epoch_start", "on_train_epoch_end")
EARLY_HOOKS = ("setup", "on_fit_start")  # they run before the learner can join
# Lightning's own callbacks that act when a certain epoch begins or ends
BY_EPOCH = {"BaseFinetuning", "StochasticWeightAveraging", "ModelPruning"}
ANEW = (
    "a learner that joins late without a checkpoint counts {counters} from 0{why}. Compute "
    "warm-ups and phases from `trainer.strategy.schedule_step`, which follows the run."
)
EARLY_COPY = (
    "{name} makes a copy before this late learner has the global weights. That is right for a "
    "fixed reference model. Make an EMA in `on_train_start`, or as a submodule of the model."
)
LATE_COPY = (
    "{name} makes a copy in `on_train_start`, where this late learner has the run's trained "
    "weights. That is right for an EMA, and for a submodule of the model. Make any other fixed "
    "teacher or reference model in `on_fit_start`, or it differs between the learners."
)


def has_start_hooks(trainer: Any) -> bool:
    """Return whether code of the script runs at the start of training."""
    return any(
        name in START_HOOKS
        for owner in _owners(trainer)
        for name in (*dict(methods_of(type(owner))), *getattr(owner, "__dict__", ()))
    )


def follow_epoch(trainer: Any, plan: EpochPlan, position: int) -> list[Remark]:
    """Set `current_epoch` for the position if that is safe, and return what the run is to say."""
    counters, why = ["global_step"], next(_obstacles(trainer), "")
    if trainer.strategy.reduce_boolean_decision(bool(why), all=False):
        why = why or "a callback of another rank depends on the epoch"
        counters, why = ["current_epoch", *counters], f", since {why}"
    else:
        epoch, progress = plan.locate(position)[0], trainer.fit_loop.epoch_progress
        for one in (progress.total, progress.current):
            one.ready = one.started = one.processed = one.completed = epoch
    owners = _owners(trainer)
    matters = any(_acts_by_epoch(one) or names_used(one).intersection(counters) for one in owners)
    text = ANEW.format(counters=" and ".join(f"`{one}`" for one in counters), why=why)
    return [Remark(0, text, is_note=not matters)] + [
        Remark(0, advice.format(name=type(one).__name__))
        for hooks, advice in ((EARLY_HOOKS, EARLY_COPY), (["on_train_start"], LATE_COPY))
        for one in owners
        if names_used(one, hooks) & {"deepcopy", "clone", "state_dict"}
    ]


def _obstacles(trainer: Any) -> Iterator[str]:
    if math.isinf(trainer.num_training_batches):
        yield "its loader has no length"
    if trainer.reload_dataloaders_every_n_epochs:
        yield "its Trainer has `reload_dataloaders_every_n_epochs`"
    if can_skip(trainer.datamodule):
        yield "its DataModule has `skip_to`"
    for owner in filter(_acts_by_epoch, _owners(trainer)):
        yield f"{type(owner).__name__} may act in an epoch that would be skipped"


def _acts_by_epoch(owner: Any) -> bool:
    is_listed = any(one.__name__ in BY_EPOCH for one in type(owner).__mro__)
    is_awaited = tests_for_equality(type(owner), "current_epoch")
    return is_listed or is_awaited or "current_epoch" in names_used(owner, EPOCH_HOOKS)


def _owners(trainer: Any) -> list[Any]:
    everything = (trainer.lightning_module, *trainer.callbacks)
    return [one for one in everything if not type(one).__module__.startswith("dd_lightning.")]
