"""Protects a scheduler whose length was counted in whole epochs, where the run would divide them.

Such a schedule would end in its middle, as a one-cycle schedule does at its highest rate. A loop
of the script's own keeps its whole epochs then. A Trainer has counted its steps by the time that
its schedulers are made, so it is refused.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from dd_lightning.learner.data.dealt import DealtLoader
from dd_lightning.learner.data.learner_data import LearnerData
from dd_lightning.learner.data.watched import has_indices, reading_of
from dd_lightning.learner.errors import DataRefused
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.optimizers import parameter_ids

LENGTHS = ("total_steps", "T_max", "total_iters")
TOLERANCE = 0.05  # of a length, since each divided epoch is rounded up to whole steps
PROBED = sorted({round(1.05**power) for power in range(380)})  # steps, up to a hundred million
VANISHED = 1e-9  # of a rate's peak; an exponential decay gets there, and has no end
TOO_LONG = (
    "the scheduler ({name}) lasts {horizon} steps, which fits whole epochs. But an epoch is "
    "divided among {learners} learners, so the training would end in the schedule's middle. Pass "
    'data="seed" to keep whole epochs, or divide its length by {learners} and pass data="shard". '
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
    """Return the steps that a scheduler lasts, or 0 if it has no known end."""
    if parts := getattr(scheduler, "_schedulers", None):  # these follow each other, or are chained
        last = horizon_of(parts[-1])
        return last and last + int(max(getattr(scheduler, "_milestones", ()), default=0))
    if (inner := getattr(scheduler, "scheduler", None)) is not None:  # accelerate has wrapped it
        return horizon_of(inner)
    if isinstance(scheduler, LambdaLR):
        return _end_of_decay(scheduler.lr_lambdas[0])
    values = getattr(scheduler, "__dict__", {})
    return next((values[name] for name in LENGTHS if isinstance(values.get(name), int)), 0)


def _end_of_decay(function: Callable[[int], Any]) -> int:
    """Return the first step at which a rate that has been falling stops to fall, or else 0."""

    def rate(step: int) -> float:
        try:
            return max(0.0, float(function(step)))
        except Exception:  # a script need not define its schedule beyond its end
            return math.inf

    if rate(0) != rate(0):  # the function counts its own calls
        return 0
    rates = [rate(PROBED[0]), rate(PROBED[1])]
    for index in range(2, len(PROBED)):
        rates.append(rate(PROBED[index]))
        if VANISHED * max(rates[:-1]) < rates[-3] > rates[-2] <= rates[-1]:
            return _lowest(rate, range(PROBED[index - 2], PROBED[index] + 1))
    return 0


def _lowest(rate: Callable[[int], float], steps: Sequence[int]) -> int:
    """Return the first of these steps with the lowest rate, which falls and then does not."""
    while (stride := len(steps) // 16) > 1:
        best = min(range(0, len(steps), stride), key=lambda index: rate(steps[index]))
        steps = steps[max(0, best - stride) : best + stride + 1]
    return min(steps, key=rate)


class WholeEpochs:
    """Decides whether a script's own loop keeps its whole epochs. That also suits a loop that
    counts its steps, and whose schedule fits them by chance."""

    def __init__(self) -> None:
        self._horizons: list[int] | None = None
        self._are_needed = False
        self._is_used = False  # any divided loader

    def wait_for_use(
        self,
        loader: Any,
        optimizers: Callable[[], Sequence[Any]],
        after_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Decide again when a divided loader is first used.

        A scheduler that is made until then cannot have been counted in divided epochs.
        """
        reading = reading_of(loader)
        if not isinstance(reading, DealtLoader) or reading.learners == 1:
            return

        def decide() -> None:
            if not self._is_used:
                self._horizons = None
            self._is_used = True
            learners = reading.learners
            reading.learners = 1
            if self.are_needed(loader, optimizers()):
                after_change()
            else:
                reading.learners = learners

        reading.before_use = decide

    def are_needed(self, loader: Any, optimizers: Sequence[Any]) -> bool:
        """Return whether a scheduler lasts a whole number of this or an earlier loader's epochs.

        Only schedulers count that were made before a divided loader was first used, and that belong
        to these optimizers. If none is given yet, those count that no earlier training has left.
        """
        if self._horizons is None:
            trained = set[int]().union(*map(parameter_ids, optimizers))
            if not trained:
                gc.collect()
            self._horizons = [
                horizon_of(scheduler)
                for scheduler in _living_schedulers()
                if hasattr(scheduler, "last_epoch")  # another thread may be making it
                if _may_drive(scheduler.optimizer, trained)
            ]
        if has_indices(loader) and (length := length_of(loader)) > 2:
            # A schedule may end with its last step, or behind it.
            ends = (horizon % length for horizon in self._horizons if horizon)
            self._are_needed |= any(end in (0, length - 1) for end in ends)
        return self._are_needed


def _may_drive(optimizer: Any, trained: set[int]) -> bool:
    if trained:
        return bool(trained & parameter_ids(optimizer))
    return not getattr(optimizer, "_opt_called", False)  # torch sets it with the first step


class Horizons:
    """Looks at a Trainer's schedulers that move between a process's first two steps."""

    def __init__(self) -> None:
        self.schedulers: list[Any] = []
        self._steps = 0
        self._positions: list[Any] = []  # after the first step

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
            horizon = horizon_of(scheduler) if _position(scheduler) != before else 0
            if horizon and math.isclose(horizon, learners * data.report.steps, rel_tol=TOLERANCE):
                name = type(scheduler).__name__
                raise DataRefused(TOO_LONG.format(name=name, horizon=horizon, learners=learners))


def _position(scheduler: Any) -> Any:
    return getattr(getattr(scheduler, "scheduler", scheduler), "last_epoch", None)
