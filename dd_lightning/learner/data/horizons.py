"""Refuses a scheduler whose length was counted in whole epochs, where the run divides them.

Such a schedule would end in its middle, as a one-cycle schedule does at its highest rate.
"""

from __future__ import annotations

import gc
import math
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from dd_lightning.learner.data.learner_data import LearnerData
from dd_lightning.learner.errors import DataRefused

LENGTHS = ("total_steps", "T_max", "total_iters", "num_training_steps")
TOLERANCE = 0.05  # of a length, since each divided epoch is rounded up to whole steps
TOO_LONG = (
    "the scheduler ({name}) lasts {horizon} steps, which fits whole epochs. But an epoch is "
    "divided among {learners} learners, so the training would end in the schedule's middle. Pass "
    'data="seed" to keep whole epochs, or divide its length by {learners} and pass data="shard". '
    "A loop that counts its steps needs only `max_steps`. "
    "Under Lightning, `trainer.estimated_stepping_batches` is the right length."
)


def _living_schedulers() -> list[LRScheduler]:
    """Return the schedulers that this process has made so far, without those inside another.

    A script's own loop need not show them to its learner, and no optimizer refers to them.
    """
    kinds = [LRScheduler]
    for kind in kinds:
        kinds += kind.__subclasses__()
    found = [user for user in gc.get_referrers(*kinds) if issubclass(type(user), LRScheduler)]
    inner = {id(part) for outer in found for part in getattr(outer, "_schedulers", ())}
    return [scheduler for scheduler in found if id(scheduler) not in inner]


def horizon_of(scheduler: Any) -> int:
    """Return the steps that a scheduler of torch or transformers was given, or else 0."""
    if parts := getattr(scheduler, "_schedulers", None):  # these follow each other, or are chained
        last = horizon_of(parts[-1])
        return last and last + int(max(getattr(scheduler, "_milestones", ()), default=0))
    if (inner := getattr(scheduler, "scheduler", None)) is not None:  # accelerate has wrapped it
        return horizon_of(inner)
    function = next(iter(getattr(scheduler, "lr_lambdas", ())), None)
    values = getattr(scheduler, "__dict__", {}) | getattr(function, "keywords", {})
    return next((values[name] for name in LENGTHS if isinstance(values.get(name), int)), 0)


class Horizons:
    """Looks at the schedulers that move between a process's first two steps.

    Attributes:
        schedulers: a Trainer's, or those that a script had made before its loader was divided.
    """

    def __init__(self) -> None:
        self.schedulers: list[Any] = []
        self._steps = 0
        self._positions: list[Any] = []  # after the first step
        self._has_looked = False

    def before_dividing(self) -> None:
        """Find the schedulers of a script's own loop, when its first loader is about to shorten."""
        if not self._has_looked:
            self._has_looked = True
            self.schedulers = _living_schedulers()

    def after_step(self, data: LearnerData) -> None:
        """Raise DataRefused after the second step, if a schedule would be cut short."""
        self._steps += 1
        if self._steps == 1:
            self._positions = list(map(_position, self.schedulers))
        if self._steps != 2:
            return
        schedulers = self.schedulers
        self.schedulers = []  # they would keep their optimizers alive
        if (learners := data.shortening) == 1:
            return
        for scheduler, before in zip(schedulers, self._positions, strict=False):
            horizon = horizon_of(scheduler)
            if horizon and _position(scheduler) != before and _fits_whole_epochs(horizon, data):
                name = type(scheduler).__name__
                raise DataRefused(TOO_LONG.format(name=name, horizon=horizon, learners=learners))


def _fits_whole_epochs(horizon: int, data: LearnerData) -> bool:
    if data.position.is_trainers:  # it knows its epochs
        return math.isclose(horizon, data.shortening * data.report.steps, rel_tol=TOLERANCE)
    return any(horizon % length == 0 for length in data.whole_lengths)


def _position(scheduler: Any) -> Any:
    return getattr(getattr(scheduler, "scheduler", scheduler), "last_epoch", None)
