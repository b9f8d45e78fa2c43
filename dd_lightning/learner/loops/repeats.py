"""Keeps a fast Trainer from making a step again in which its script has changed course.

Hooks such as `if global_step == 500: self.weight += 0.1` would act twice. So while a Trainer has to
repeat steps, it notes the script's phase after each one. If a step has changed something that
the two steps before it have not both changed, the Trainer goes on, and repeats a later step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.clock.landing import NEAR
from dd_lightning.learner.group import Group
from dd_lightning.learner.loops.trainer_return import OF_LIGHTNING, PLAIN, TRAINED, Slot
from dd_lightning.learner.optimizers import as_number
from dd_lightning.learner.state.copies import OF_TORCH

MOST_AHEAD = NEAR // 2  # steps; a Trainer that is further ahead repeats any step
QUIET_STEPS = 100  # in a row that were not ahead, after which the phase is no longer noted
OF_FRAMEWORKS = OF_TORCH.union(OF_LIGHTNING)


class Repeats:
    """Decides which steps one Trainer makes again."""

    def __init__(self) -> None:
        self._phase: dict[Slot, Any] | None = None
        self._changes: deque[set[Slot]] = deque(maxlen=2)  # in the last steps that were new
        self._was_repeated = False
        self._quiet_steps = QUIET_STEPS

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()

    def after_step(
        self, lag: int, is_last: bool, phase: Iterable[tuple[Slot, Any]], group: Group | None
    ) -> bool:
        """Return whether the step that has just been made is to be made again. All ranks call it.

        Args:
            lag: by how many steps its beginning is behind the run.
            is_last: the training would end with it.
            phase: `phase_of` the script, which is read only if it matters.
        """
        self._quiet_steps = self._quiet_steps + 1 if lag > 0 else 0
        if self._quiet_steps > QUIET_STEPS:
            self._phase = None
            return False
        before = self._phase
        now: dict[Slot, Any] = guarded("whether a step may be repeated", {}, dict, phase)
        self._phase = now
        is_turn = before is None
        if before is not None and not self._was_repeated:
            changed = {slot for slot, value in now.items() if before.get(slot) != value}
            usual = set.intersection(*self._changes) if self._changes else set()
            is_turn = bool(changed - usual)
            self._changes.append(changed)
        if lag <= 0 and group is not None:
            is_turn = any(row[0] for row in group.all_gather([is_turn]))
        self._was_repeated = lag <= 0 and (not is_turn or is_last or lag <= -MOST_AHEAD)
        return self._was_repeated


def phase_of(
    module: nn.Module, callbacks: Iterable[Any], optimizers: Sequence[Any]
) -> Iterator[tuple[Slot, Any]]:
    """Yield what shows a change of a script's course, without waiting for a device."""
    for owner in (*module.modules(), *callbacks):
        attributes = vars(owner)
        for name in attributes.keys() - OF_FRAMEWORKS:
            yield (id(owner), name), _sign_of(attributes[name])
        for name, buffer in attributes.get("_buffers", {}).items():
            yield (id(owner), name), _sign_of(buffer)
    for weight in module.parameters():
        yield (id(weight), TRAINED), weight.requires_grad
    for optimizer in optimizers:
        for index, options in enumerate(optimizer.param_groups):
            yield (id(optimizer), f"rate {index}"), as_number(options.get("lr"))


def _sign_of(value: Any) -> Any:
    if isinstance(value, PLAIN):
        return value
    if isinstance(value, Tensor) and not is_lazy(value):
        return id(value), 0 if value.is_inference() else value._version
    return len(value) if isinstance(value, list | dict | set) else id(value)
