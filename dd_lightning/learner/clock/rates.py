"""Hooks around each optimizer step that set, report and at times lower its learning rate.

The schedulers are first moved to the run's position. The rate is lowered while an empty optimizer
warms up, and is zero after the run's end. The syncer's guard is told how far the rate has risen.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from dd_lightning.learner.checks.steps import refuse_capture
from dd_lightning.learner.clock.schedules import Place, Schedules
from dd_lightning.learner.optimizers import as_number, copy_of, set_option

OTHER_KIND = 30.0  # another kind of optimizer may move the weights so much further, at any rate
MOST_FACTOR = 1e9  # keeps the reported factor finite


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
        self.before_first_step: Callable[[], None] = lambda: None  # of this process
        self.peak = 0.0  # the highest `_present_factor` so far
        self.schedules = schedules
        self._counts = counts
        self._warm_up = range(0)  # of own steps
        self._followed: int | None = None  # own steps when an optimizer last began a step
        self._stepping: Optimizer | None = None
        self._lowered: list[tuple[dict[str, Any], Any]] = []
        self._applied: list[float | None] = []  # the rates with which it has begun its step
        self._hooks: list[RemovableHandle] = []
        self._configured: dict[Place, float] = {}
        self._first_kinds = set(map(type, optimizers))
        self._first_rate = self._highest_configured(optimizers)
        self.watch(optimizers)

    def watch(self, optimizers: Sequence[Optimizer]) -> None:
        """Put the hooks on these optimizers, and take them off any others."""
        for hook in self._hooks:
            hook.remove()
        before, after = map(torch.compiler.disable, (self._before, self._after))
        self._hooks = [optimizer.register_step_pre_hook(before) for optimizer in optimizers]
        self._hooks += [optimizer.register_step_post_hook(after) for optimizer in optimizers]
        self._optimizers = optimizers
        self._rates: dict[Place, float] = {}
        self._configured = {
            at: configured for at, configured in self._configured.items() if at[0] in optimizers
        }
        highest = self._highest_configured(optimizers)
        self._scale = highest / self._first_rate if self._first_rate else 1.0
        if not self._first_kinds.issuperset(map(type, optimizers)):
            self._scale = OTHER_KIND * max(1.0, self._scale)

    @property
    def optimizers(self) -> Sequence[Optimizer]:
        return self._optimizers

    @property
    def rate(self) -> float | None:
        """The last step's highest scheduled learning rate; None for rates on an accelerator."""
        return max(self._rates.values(), default=None)

    @property
    def factor(self) -> float:
        """The highest scheduled learning rate so far, relative to the initially configured rate.

        The syncer's guard expects updates to grow with this factor. After `warm_up`, the factor
        rises linearly over twice the warm-up's length, because updates contain warm-up steps for
        that long.
        """
        if not self._warm_up:
            return self.peak
        made = self._counts()[0] - self._warm_up.start
        return self.peak * min(1.0, made / (2 * len(self._warm_up)))

    def warm_up(self, steps: int) -> None:
        """Raise the rate linearly over the next steps. Without its moments, an optimizer such as
        Adam moves every weight by the full rate, which a trained model does not take well."""
        made, _ = self._counts()
        self._warm_up = range(made, made + steps)

    @contextlib.contextmanager
    def in_closure(self) -> Iterator[None]:
        """Let the script's code that runs inside a step read and set the scheduled rates."""
        optimizer = self._stepping
        if optimizer is None or _rates_of(optimizer) != self._applied:  # another hook has set them
            yield
            return
        self._after()
        yield
        self.schedules.observe(self._counts()[0])
        self._before(optimizer)

    def _before(self, optimizer: Optimizer, *_: Any) -> None:
        refuse_capture()
        self._after()  # a subclass's step calls the hooks again with `super().step()`
        made, position = self._counts()
        self._stepping = optimizer
        if self._followed is None:
            self.before_first_step()
        if made != self._followed:
            self._followed = made
            self.schedules.follow(made, position)
        for watched in self._optimizers:
            for index, rate in enumerate(_rates_of(watched)):
                if rate is not None:
                    self._rates[watched, index] = rate
        if self.schedules.has_gone_back:  # so has the guard's history, and the rate may rise again
            self.peak = 0.0
            self.schedules.has_gone_back = False
        self.peak = min(MOST_FACTOR, max(self.peak, self._present_factor()))
        if self.is_idle:
            optimizer.zero_grad()
            self._lower(optimizer, 0.0)
        elif made in self._warm_up:
            self._lower(optimizer, (made - self._warm_up.start + 1) / len(self._warm_up))
        self._applied = _rates_of(optimizer)

    def _present_factor(self) -> float:
        """Return the present learning rates relative to the configured ones, as one factor.

        A rise in any one group must show, whether toward its configured rate or beyond it. A rate
        that was set by hand counts only up to the configured one, since it may be a fault.
        """
        shares = []
        for place, rate in self._rates.items():
            configured = self._configured_rate(place) if rate > 0 else 0.0
            if configured:
                most = 1.0 if self.schedules.is_set_by_hand(place) else MOST_FACTOR
                shares.append(min(most, rate / configured))
        if not shares:
            return 0.0 if self.rate == 0 else 1.0
        return self._scale * min(1.0, *shares) * max(1.0, *shares)

    def _configured_rate(self, place: Place) -> float:
        """Return the rate that the script gave a group, before any schedule scaled it."""
        if place not in self._configured:
            optimizer, index = place
            group = optimizer.param_groups[index]
            given = [group.get("max_lr"), group.get("initial_lr", optimizer.defaults.get("lr"))]
            self._configured[place] = max(
                as_number(rate) or 0.0 for rate in [*given, group.get("lr")]
            )
        return self._configured[place]

    def _highest_configured(self, optimizers: Sequence[Optimizer]) -> float:
        places = (
            (optimizer, index)
            for optimizer in optimizers
            for index in range(len(optimizer.param_groups))
        )
        return max(map(self._configured_rate, places), default=0.0)

    def _lower(self, optimizer: Optimizer, factor: float) -> None:
        groups = (group for group in optimizer.param_groups if group.get("lr") is not None)
        self._lowered = [(group, copy_of(group["lr"])) for group in groups]
        for group, rate in self._lowered:
            set_option(group, "lr", rate * factor)

    def _after(self, *_: Any) -> None:
        for group, rate in self._lowered:
            set_option(group, "lr", rate)
        self._lowered = []
        self._stepping = None


def _rates_of(optimizer: Optimizer) -> list[float | None]:
    return [as_number(group.get("lr")) for group in optimizer.param_groups]
