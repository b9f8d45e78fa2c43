"""The learning rate of each optimizer step: scheduled, reported, and at times lowered."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.learner.schedules import Schedules, copy_of, set_option


class StepRates:
    """Hooks around the optimizers' steps. A rate is lowered only during a step, so schedulers and
    checkpoints never see that.

    Args:
        counts: returns the learner's own steps, and its position in the schedule.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        schedules: Schedules,
        counts: Callable[[], tuple[int, int]],
    ) -> None:
        self.is_idle = False  # the run is over: steps change nothing
        self._schedules, self._counts = schedules, counts
        self._warm_up = range(0)  # of own steps
        self._rates: dict[int, float] = {}  # the highest, by optimizer
        self._lowered: list[tuple[dict[str, Any], Any]] = []
        self.hooks = [one.register_step_pre_hook(self._before) for one in optimizers]
        self.hooks += [one.register_step_post_hook(self._after) for one in optimizers]

    @property
    def rate(self) -> float | None:
        """The highest scheduled rate of the last step; None where they are on an accelerator."""
        return max(self._rates.values(), default=None)

    def warm_up(self, steps: int) -> None:
        """Raise the rate linearly over the next steps. Without its moments, an optimizer such as
        Adam moves every weight by the full rate, which a trained model does not take well."""
        made, _ = self._counts()
        self._warm_up = range(made, made + steps)

    def _before(self, optimizer: Optimizer, *_: Any) -> None:
        self._after()  # a subclass's step calls the hooks again with `super().step()`
        made, position = self._counts()
        self._schedules.follow(made, position)
        groups = [group for group in optimizer.param_groups if group.get("lr") is not None]
        rates = (group["lr"] for group in groups)
        if known := [float(one) for one in rates if not isinstance(one, Tensor) or one.is_cpu]:
            self._rates[id(optimizer)] = max(known)
        if self.is_idle:
            optimizer.zero_grad()
            self._lower(groups, 0.0)
        elif made in self._warm_up:
            self._lower(groups, (made - self._warm_up.start + 1) / len(self._warm_up))

    def _lower(self, groups: list[dict[str, Any]], factor: float) -> None:
        self._lowered = [(group, copy_of(group["lr"])) for group in groups]
        for group, rate in self._lowered:
            set_option(group, "lr", rate * factor)

    def _after(self, *_: Any) -> None:
        for group, rate in self._lowered:
            set_option(group, "lr", rate)
        self._lowered = []
