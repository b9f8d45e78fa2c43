"""Keeps a loop's learning-rate schedulers at the learner's position in the run.

The loop steps its schedulers as always, once for each of its own steps or epochs. Where the
position has skipped ahead, stood still or gone back, they are corrected right before the next
optimizer step. A learner that keeps pace with the run never has its schedulers touched.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, lr_scheduler

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # of an optimizer's groups
CANNOT_FOLLOW = (
    "its {name} does not follow the run's progress, since {why}. Use a schedule by steps, or "
    "compute the rate from `learner.steps`."
)
NOT_BY_STEP = (
    "its scheduler {name} is not stepped with each optimizer step, so it follows the run only once "
    "the loop has stepped it; until then its rate may differ from the other learners'."
)


class Schedule:
    """One scheduler, and how often a loop steps it.

    Args:
        calls: the number of its steps after so many optimizer steps. None: the loop is watched.
        by_step: until that tells otherwise, it is taken to step it with each optimizer step.
        ranks: of the learner. accelerate's wrapper steps the scheduler in it once for each.
    """

    def __init__(
        self,
        scheduler: Any,
        calls: Callable[[int], int] | None = None,
        by_step: bool = True,
        ranks: int = 1,
    ) -> None:
        by_rank = getattr(scheduler, "step_with_optimizer", False) and not scheduler.split_batches
        self.scheduler = getattr(scheduler, "scheduler", scheduler)
        self.name = type(self.scheduler).__name__
        self.parts = list(_with_nested(self.scheduler))
        self.at = 0  # its steps so far
        self._calls = calls
        counting = (one for one in self.parts if isinstance(getattr(one, "last_epoch", None), int))
        self._counter = next(counting, None)
        self._offset = self._first = self._made = 0
        # as watched: the loop steps it `_size` times after each `_period` steps; None: not known
        self._size, self._was_stepped = ranks if by_rank else 1, False
        self._period: int | None = 1 if by_step else None
        self._stepped_at: int | None = None

    @property
    def obstacle(self) -> str:
        """Why it cannot be stepped in the loop's place; empty if it can."""
        parameters = inspect.signature(self.scheduler.step).parameters.values()
        plain = (one for one in parameters if one.kind == one.POSITIONAL_OR_KEYWORD)
        needed = [one.name for one in plain if one.default is one.empty]
        if needed and not self._takes_count:
            return f"its step() needs {needed[0]}, which only the loop knows"
        return ""

    @property
    def is_unknown(self) -> bool:
        """Whether the loop has not shown yet how often it steps the scheduler."""
        return self._period is None

    def begin(self, made: int, position: int, is_restored: bool) -> None:
        """The learner has `made` steps of its own, and the scheduler's state is of `position`."""
        self._made, self._stepped_at = made, None if is_restored else made
        self.at = self._counter.last_epoch if self._counter else self._count(position)
        self._first = self.at
        if is_restored and not made:  # a checkpoint from outside any run
            self._offset = self.at

    def look(self, made: int) -> None:
        """Count what the loop has done to it, by the time that it has `made` so many steps."""
        before, self._made = self._made, made
        if self._counter is None:
            self.at += self._count(made) - self._count(before)
            return
        size, self.at = self._counter.last_epoch - self.at, self._counter.last_epoch
        if self._calls is not None or made == before:
            return
        if size > 0:
            if self._stepped_at is not None:
                self._period = made - self._stepped_at
            self._stepped_at, self._was_stepped = made, True
        elif self._stepped_at is None or made - self._stepped_at >= (self._period or 0):
            self._period = None

    def target(self, position: int) -> int:
        """Return the number of its steps that belongs to the position."""
        if self.is_unknown:
            return self.at if self._was_stepped else self._first
        return self._offset + self._count(position)

    def advance(self, target: int) -> None:
        """Step it until it has made so many steps."""
        scheduler = self.scheduler
        if target <= self.at:
            return
        for part in self.parts:  # else torch warns that no optimizer step came first
            if hasattr(part, "optimizer"):
                part.optimizer._opt_called = True
        if self._takes_count:
            (scheduler.step if scheduler.t_in_epochs else scheduler.step_update)(target)
        else:
            if type(scheduler) is lr_scheduler.LambdaLR:  # a function of the count alone
                scheduler.last_epoch = self.at = target - 1
            for _ in range(target - self.at):
                scheduler.step()
        self.at = target

    def refresh(self) -> None:
        """A scheduler that the loop tells its count has just been given the loop's own."""
        if self._takes_count:
            self.at = -1

    @property
    def _takes_count(self) -> bool:
        """timm's kind, which is told the step or the epoch. Epochs need a known length."""
        if not hasattr(self.scheduler, "step_update") or not hasattr(self.scheduler, "t_in_epochs"):
            return False
        return self._calls is not None or not self.scheduler.t_in_epochs

    def _count(self, steps: int) -> int:
        return self._calls(steps) if self._calls else steps // (self._period or 1) * self._size


@dataclass(frozen=True, slots=True)
class _Snapshot:
    counts: list[int]
    attributes: list[tuple[Any, dict[str, Any]]]
    groups: list[tuple[dict[str, Any], dict[str, Any]]]


class Schedules:
    """All schedulers of a learner. They move together, since they may share an optimizer."""

    def __init__(
        self,
        schedules: Sequence[Schedule],
        optimizers: Sequence[Optimizer],
        warn: Callable[[str], None],
    ) -> None:
        self._followed = [one for one in schedules if not one.obstacle]
        self._unfollowed = [one for one in schedules if one.obstacle]
        self._optimizers, self._warn = optimizers, warn
        self._said: set[str] = set()
        self._has_strayed = False  # the position has differed from the learner's own steps
        self._made: int | None = None
        self._snapshots: list[_Snapshot] = []  # the newest, and the first

    def begin(self, made: int, position: int, is_restored: bool) -> None:
        """As `Schedule.begin`."""
        for one in self._followed:
            one.begin(made, position, is_restored)
        self._has_strayed, self._snapshots = made != position, [self._snapshot()]

    def follow(self, made: int, position: int) -> None:
        """Give the step that follows the rates of `position`, unless that is done."""
        if made == self._made:
            return
        self._made = made
        self._has_strayed |= made != position
        for one in self._followed:
            one.look(made)
        if self._has_strayed:
            self._move([one.target(position) for one in self._followed])
        if self._followed:
            self._snapshots = [self._snapshot(), self._snapshots[-1]]

    def _move(self, targets: list[int]) -> None:
        pairs = list(zip(self._followed, targets, strict=True))
        for one in self._followed:
            one.refresh()
        if any(one.at > target for one, target in pairs):
            self._go_back(targets)
        for one, target in pairs:
            one.refresh()
            one.advance(target)
            if one.at > target:
                self._say(CANNOT_FOLLOW.format(name=one.name, why="it cannot be taken back"))
            elif one.is_unknown:
                self._say(NOT_BY_STEP.format(name=one.name))
        while self._unfollowed:
            one = self._unfollowed.pop()
            self._say(CANNOT_FOLLOW.format(name=one.name, why=one.obstacle))

    def _go_back(self, targets: list[int]) -> None:
        for snapshot in self._snapshots:
            if all(count <= most for count, most in zip(snapshot.counts, targets, strict=True)):
                for part, attributes in snapshot.attributes:
                    vars(part).update(attributes)
                for group, values in snapshot.groups:
                    for name, value in values.items():
                        set_option(group, name, value)
                for one, count in zip(self._followed, snapshot.counts, strict=True):
                    one.at = count
                return
        if all(isinstance(one.scheduler, lr_scheduler.LRScheduler) for one in self._followed):
            for group in self._groups():
                set_option(group, "lr", group.get("initial_lr", group["lr"]))
            for one in self._followed:
                _restart(one.scheduler)
                one.at = 0

    def _snapshot(self) -> _Snapshot:
        return _Snapshot(
            [one.at for one in self._followed],
            [(part, dict(vars(part))) for one in self._followed for part in one.parts],
            [
                (group, {name: copy_of(group[name]) for name in SCHEDULED if name in group})
                for group in self._groups()
            ],
        )

    def _groups(self) -> list[dict[str, Any]]:
        return [group for one in self._optimizers for group in one.param_groups]

    def _say(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._warn(text)


def schedules_of(trainer: Any) -> list[Schedule]:
    """Return those of Lightning's Trainer, by their `interval` and `frequency`."""
    module = trainer.lightning_module
    if not module.automatic_optimization:  # the module steps them
        return [Schedule(config.scheduler) for config in trainer.lr_scheduler_configs]
    batches, every = trainer.num_training_batches, trainer.accumulate_grad_batches

    def of(config: Any) -> Schedule:
        def calls(steps: int) -> int:
            epochs, frequency = 0, int(config.frequency)
            if 0 < batches < math.inf:
                epochs, steps = divmod(steps, math.ceil(batches / every))
            if config.interval == "epoch":
                return epochs // frequency
            # after an optimizer step at a batch whose number is a multiple of the frequency
            apart = math.lcm(every, frequency)
            in_epoch = epochs and batches // apart + (batches % every and not batches % frequency)
            return int(epochs * in_epoch + steps * every // apart)

        is_known = config.interval == "step" or batches < math.inf
        return Schedule(config.scheduler, calls if is_known else None, by_step=is_known)

    return [of(config) for config in trainer.lr_scheduler_configs]


def copy_of(value: Any) -> Any:
    """Return an optimizer's option as it is now: schedulers change tensors in place."""
    return value.clone() if isinstance(value, Tensor) else value


def set_option(group: dict[str, Any], name: str, value: Any) -> None:
    """Set an optimizer's option; a tensor in place, since a captured graph may read it."""
    if isinstance(group[name], Tensor):
        group[name].fill_(value.squeeze() if isinstance(value, Tensor) else value)
    else:
        group[name] = value


def _with_nested(scheduler: Any) -> Iterator[Any]:
    """The scheduler, and those that it is made of."""
    yield scheduler
    for value in vars(scheduler).values():
        for one in value if isinstance(value, list | tuple) else [value]:
            if isinstance(one, lr_scheduler.LRScheduler):
                yield from _with_nested(one)


def _restart(scheduler: Any) -> None:
    """Repeat the first step, which its constructor has made."""
    for part in _with_nested(scheduler):
        part.last_epoch = -1
        if isinstance(part, lr_scheduler.CosineAnnealingWarmRestarts):
            part.T_cur, part.T_i = -1, part.T_0
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        scheduler.last_epoch = 0
        _restart(scheduler._schedulers[0])
    elif isinstance(scheduler, lr_scheduler.ChainedScheduler):
        del scheduler.last_epoch  # it keeps no count
        for part in scheduler._schedulers:
            _restart(part)
    else:
        scheduler._initial_step()
