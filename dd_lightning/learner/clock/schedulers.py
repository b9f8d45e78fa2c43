"""Maps a position in the run to a learning-rate scheduler's step count, and steps the scheduler.

`schedules.py` moves all schedulers of a learner together.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from typing import Any

from torch.optim import lr_scheduler

CANNOT_FOLLOW = (
    "its {name} does not follow the run's progress, since {why}. Use a schedule by steps, or "
    "compute the rate from `learner.steps`."
)
NOT_BY_STEP = (
    "its scheduler {name} is not stepped with each optimizer step, so it follows the run only once "
    "the loop has shown how often it steps it; until then its rate may differ from the others'."
)
UNEVEN = (
    "its scheduler {name} was stepped after {before} optimizer steps, and then after {now}. Its "
    "rate may differ from the others' for the rest of the run. Use a schedule by steps."
)
REPEATS = 3  # a loop must step a scheduler equally often so many times before that is its habit
Attributes = list[dict[str, Any]]


def has_negative_length(scheduler: Any) -> bool:
    """Return whether one of torch's schedulers was given a length such as `max_epochs=-1`."""
    parts = _with_nested(scheduler)
    lengths = (getattr(part, name, None) for part in parts for name in ("T_max", "total_iters"))
    return any(isinstance(length, int | float) and length < 0 for length in lengths)


class Schedule:
    """Wraps a learning-rate scheduler of any library.

    Attributes:
        at: the number of steps that the scheduler has made.
        most: the number of steps beyond which it raises an error.
    """

    def __init__(self, scheduler: Any) -> None:
        self.given = scheduler
        self.scheduler = getattr(scheduler, "scheduler", scheduler)  # inside accelerate's wrapper
        self.name = type(self.scheduler).__name__
        self.parts = list(_with_nested(self.scheduler))
        counting = (
            part for part in self.parts if isinstance(getattr(part, "last_epoch", None), int)
        )
        self._counter = next(counting, None)
        self.at: int = self._counter.last_epoch if self._counter else 0
        is_one_cycle = isinstance(self.scheduler, lr_scheduler.OneCycleLR)
        self.most: float = self.scheduler.total_steps if is_one_cycle else math.inf

    @property
    def is_unused(self) -> bool:
        """Whether the scheduler's state shows that it has made no step so far."""
        shows_steps = self._counter is not None or self.is_told_its_count
        return shows_steps and not self.at

    @property
    def can_jump(self) -> bool:
        """Whether the scheduler's rates depend on its count alone, so it can skip steps."""
        return type(self.scheduler) is lr_scheduler.LambdaLR or self.is_told_its_count

    @property
    def is_told_its_count(self) -> bool:
        """Whether the scheduler keeps no count and is given one at each step, as timm's are."""
        return hasattr(self.scheduler, "step_update") and hasattr(self.scheduler, "t_in_epochs")

    def jump(self, count: int) -> None:
        """Set the scheduler's step count without computing rates."""
        self.at = count
        if self._counter is not None:
            self._counter.last_epoch = count

    def restart(self) -> None:
        """Take one of torch's schedulers back to the state that its constructor left."""
        _restart(self.scheduler)
        self.at = 0

    def attributes(self) -> Attributes:
        """Return a shallow copy of the scheduler's state, for `restore`."""
        return [dict(vars(part)) for part in self.parts]

    def restore(self, at: int, attributes: Attributes) -> None:
        """Restore the scheduler to step count `at` and to the state saved by `attributes()`.

        Lists that have grown since then, because parameter groups were added, are left unchanged.
        """
        self.at = at
        for part, saved in zip(self.parts, attributes, strict=True):
            for name, value in saved.items():
                now = vars(part).get(name)
                are_lists = isinstance(value, list) and isinstance(now, list)
                has_grown = are_lists and len(now) > len(value)  # type: ignore[arg-type]
                if not has_grown:
                    vars(part)[name] = value

    def drives(self, index: int, group: dict[str, Any]) -> bool:
        """Return whether the scheduler's optimizer has this group at `index`; True if unknown."""
        groups = getattr(getattr(self.scheduler, "optimizer", None), "param_groups", None)
        return groups is None or (index < len(groups) and groups[index] is group)

    def has_set(self, index: int, group: dict[str, Any]) -> bool:
        """Return whether this scheduler's last step may have set the parameter group's rate."""
        rates = getattr(self.scheduler, "_last_lr", ())
        return self.drives(index, group) and (index >= len(rates) or rates[index] == group["lr"])


@dataclass(slots=True)
class _Habit:
    """A loop steps a scheduler `size` times after each `period` optimizer steps."""

    size: int
    period: int | None = 1  # None while it is not known
    calls: int = 0  # the scheduler's count if only the loop had stepped it
    called_at: int = 0  # the learner's own steps at the last of these calls
    shift: int = 0  # a position, less the own steps after which the loop gives it that state
    was_called: bool = False


class WatchedSchedule(Schedule):
    """A scheduler that the script steps itself.

    The class observes how often the script steps the scheduler, and extrapolates from that.
    An interval between two of the script's calls teaches nothing if a restart lies within it: the
    loop may have skipped batches there, or have begun its epoch again.

    Args:
        ranks: the learner's number of ranks. accelerate steps a scheduler once for each.
        steps_of_a_pass: returns the optimizer steps in one pass over a restarted learner's data, or
            0. That is taken for the period until the loop has shown a whole interval.

    Attributes:
        obstacle: why the scheduler cannot follow the run's progress; empty if it can.
        doubt: a warning that the learning rates may still be wrong; usually empty.
        has_surprised: whether the loop has omitted a scheduler step or made it early, which slower
            learners cannot know yet.
        has_slipped: whether a restart has moved the loop's calls to other steps than they are due.
    """

    def __init__(
        self, scheduler: Any, ranks: int = 1, steps_of_a_pass: Callable[[], int] = lambda: 0
    ) -> None:
        super().__init__(scheduler)
        self.obstacle = self.doubt = ""
        self.has_surprised = False
        self.has_slipped = False
        self._steps_of_a_pass = steps_of_a_pass
        self._restarted_at: int | None = None  # the learner's own steps then
        self._assumed_from: list[int] | None = None  # a count and its position
        by_rank = getattr(scheduler, "step_with_optimizer", False) and not scheduler.split_batches
        self._habit = _Habit(ranks if by_rank else 1)
        self._sizes: list[int] = []
        self._signs: Any = None  # what shows that it was stepped, as of the last look or move
        self._lacks_past = False
        parameters = inspect.signature(self.scheduler.step).parameters.values()
        plain = (
            parameter
            for parameter in parameters
            if parameter.kind == parameter.POSITIONAL_OR_KEYWORD
        )
        needed = [parameter.name for parameter in plain if parameter.default is parameter.empty]
        # timm's schedulers are told their count, which we know if it is in steps.
        takes_our_count = self.is_told_its_count and not self.scheduler.t_in_epochs
        if needed and not takes_our_count:
            self.obstacle = f"its step() needs {needed[0]}, which only the loop knows"

    def begin(self, made: int, origin: int) -> None:
        """Start after `made` own steps, with a scheduler whose state belongs to `origin`."""
        self._habit = _Habit(self._habit.size, 1, self.at, made, origin - made)
        self._signs = self._read_signs()

    def resume(self, made: int, position: int, saved: dict[str, Any] | None) -> None:
        """Continue from a checkpoint at `position`. `saved` is its `state()`, if it has that."""
        if saved is not None and "habit" in saved:
            self._habit = _Habit(**saved["habit"])
            # it is further back if the script has made it anew, and has not loaded its state
            self.at = min(self.at, saved["at"]) if self._counter else saved["at"]
            self.obstacle = saved["obstacle"]
            self.doubt = saved["doubt"]
            self._restarted_at = saved.get("restarted_at")
            self._assumed_from = saved.get("assumed_from")
            if self.at < saved["at"] and made - self._habit.called_at == self._habit.period:
                self._learn(made, self._habit.size)  # the loop's last call went to the old one
            self.look(made)
            self._restarted_at = made
            if self._habit.period is not None and self.doubt == self._not_by_step:
                self.doubt = ""
            return
        size = self._habit.size
        self._lacks_past = True
        self.at = self.at if self._counter else position * size
        self._habit = _Habit(size, 1, made * size, made)
        if 2 * self.at < position:  # far too few for a scheduler that is stepped with each step
            self._habit.period = None
            self._habit.calls = self.at
        self._signs = self._read_signs()

    def state(self) -> dict[str, Any]:
        said = {"obstacle": self.obstacle, "doubt": self.doubt}
        restart = {"restarted_at": self._restarted_at, "assumed_from": self._assumed_from}
        return {"at": self.at, "habit": asdict(self._habit), **said, **restart}

    def look(self, made: int) -> bool:
        """Count the scheduler steps that the script has made, and return whether there were any."""
        habit = self._habit
        if self.obstacle:
            return True
        is_due = made - habit.called_at >= (habit.period or math.inf)
        has_changed = self._signs is not None and self._signs != self._read_signs()
        if self._counter is not None:
            size = self._counter.last_epoch - self.at
            # CosineAnnealingWarmRestarts rounds `last_epoch` down, and keeps the rest in `T_cur`
            fraction = size % 1 or getattr(self._counter, "T_cur", 0) % 1
            is_told_its_epoch = size < 0 or fraction or (has_changed and not size)
            if is_told_its_epoch:
                self.obstacle = "the script tells it its epoch or step"
                return True
        elif self._signs is None or self.is_told_its_count:
            size = habit.size if is_due else 0  # nothing shows its steps, so the habit is trusted
        else:
            size = habit.size if has_changed else 0
        self.at = -1 if self.is_told_its_count else self.at + int(size)
        if size:
            self._learn(made, int(size))
        elif is_due:
            self._miss(made)
        if habit.period is None:
            self._assume_one_call_a_pass(made)
        self._signs = self._read_signs()
        return bool(size)

    @property
    def _not_by_step(self) -> str:
        return NOT_BY_STEP.format(name=self.name)

    @property
    def _is_disturbed(self) -> bool:
        """Whether a restart has come since the loop's last call."""
        return self._restarted_at is not None and self._habit.called_at <= self._restarted_at

    def _miss(self, made: int) -> None:
        """Note that the loop has not made a call that was due."""
        habit = self._habit
        if self._is_disturbed and made < (self._restarted_at or 0) + (habit.period or 0):
            self.has_slipped = True
            return
        self.has_surprised |= habit.was_called
        habit.period = None
        self.doubt = self._not_by_step

    def _assume_one_call_a_pass(self, made: int) -> None:
        """Give a period to a restarted learner's scheduler, of which it knows no interval yet."""
        habit = self._habit
        period = self._steps_of_a_pass()
        # On an empty disk, a call after the very first step may have been the end of a pass.
        has_one_early_call = habit.was_called and habit.called_at == 1
        has_interval = habit.was_called and not has_one_early_call
        is_plausible = period > max(1, made - habit.called_at)  # no such call was missed so far
        if self._assumed_from or has_interval or not is_plausible:
            return
        if has_one_early_call:
            habit.calls -= habit.size
            habit.shift -= 1
        self._assumed_from = [habit.calls, habit.shift + habit.called_at]
        self._restarted_at = made
        habit.period = period
        self.has_surprised = False
        self.doubt = ""

    def _learn(self, made: int, size: int) -> None:
        """Update the estimate of how often the training loop steps the scheduler.

        The loop has just stepped it `size` times, and has made `made` optimizer steps in all. A new
        `size` is adopted only after `REPEATS` equal observations in a row, because extra calls also
        occur when a gradient scaler skips optimizer steps.
        """
        habit = self._habit
        if self._is_disturbed and habit.period is not None:
            early_by = habit.called_at + habit.period - made
            self.has_slipped |= early_by != 0
            habit.shift += early_by  # so that every position keeps its count
            habit.calls += habit.size
            habit.called_at = made
            habit.was_called = True
            return
        if self._assumed_from is not None and made > habit.called_at:
            habit.period = made - habit.called_at
            habit.calls, origin = self._assumed_from
            habit.shift = origin - habit.called_at
            self._assumed_from = None
        before = (habit.size, habit.period)
        is_early = habit.was_called and 0 < made - habit.called_at < (habit.period or 0)
        habit.calls += habit.size
        self._sizes = [*self._sizes, size][-REPEATS:]
        if self._sizes == [size] * REPEATS:
            habit.calls += REPEATS * (size - habit.size)
            habit.size = size
        if made > habit.called_at and (habit.was_called or not self._lacks_past):
            habit.period = made - habit.called_at
            if self._lacks_past:
                habit.calls = made // habit.period * habit.size
                self._lacks_past = False
        habit.called_at = made
        habit.was_called = True
        if is_early:
            self.has_surprised = True
            self.doubt = UNEVEN.format(name=self.name, before=before[1], now=habit.period)
        elif (habit.size, habit.period) != before:
            self.doubt = self._not_by_step

    def _read_signs(self) -> Any:
        """Return the scheduler's numbers, a change of which shows a step where it has no count."""
        numbers = [
            value for value in vars(self.scheduler).values() if isinstance(value, int | float)
        ]
        return [number for number in numbers if not math.isnan(number)]

    def target(self, position: int) -> int:
        """Return how many steps the scheduler should have made at this position of the run."""
        habit = self._habit
        if habit.period is None:
            return self.at if habit.was_called else habit.calls
        periods = (position - habit.shift - habit.called_at) // habit.period
        return max(0, habit.calls + periods * habit.size)

    def position_of(self, count: int) -> int:
        """Return the first position with this `target`, or 0 if the loop's habit is unknown."""
        habit = self._habit
        if habit.period is None or self.obstacle:
            return 0
        periods = math.ceil((count - habit.calls) / habit.size)
        return habit.shift + habit.called_at + periods * habit.period

    @property
    def last(self) -> float:
        """The highest step count to which the scheduler may be moved."""
        return self.most - self._habit.size  # the script's next call must not fail

    def step(self) -> None:
        if self.is_told_its_count:
            self.scheduler.step_update(self.at + 1)
        else:
            self.scheduler.step()
        self._signs = self._read_signs()

    def restart(self) -> None:
        super().restart()
        self._signs = self._read_signs()

    def restore(self, at: int, attributes: Attributes) -> None:
        super().restore(at, attributes)
        self._signs = self._read_signs()


def _with_nested(scheduler: Any) -> Iterator[Any]:
    """Yield the scheduler and the schedulers that it is made of."""
    yield scheduler
    for value in vars(scheduler).values():
        for inner in value if isinstance(value, list | tuple) else [value]:
            if isinstance(inner, lr_scheduler.LRScheduler):
                yield from _with_nested(inner)


def _restart(scheduler: Any) -> None:
    """Reset a scheduler, and repeat the first step that its constructor has made."""
    for part in _with_nested(scheduler):
        part.last_epoch = -1
        if isinstance(part, lr_scheduler.CosineAnnealingWarmRestarts):
            part.T_cur = -1
            part.T_i = part.T_0
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        scheduler.last_epoch = 0
        _restart(scheduler._schedulers[0])
    elif isinstance(scheduler, lr_scheduler.ChainedScheduler):
        del scheduler.last_epoch  # it keeps no count
        for part in scheduler._schedulers:
            _restart(part)
    else:
        scheduler._initial_step()
