"""Runs all checks of one learner. A new `Check` is named in `CHECKS`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from dd_lightning.learner.checks.base import Check, Closure, Training
from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.checks.last_weights import Trail
from dd_lightning.learner.checks.ranks import RanksAgree
from dd_lightning.learner.checks.set_by_script import FirstPass, NoGradient
from dd_lightning.learner.checks.unsaved import Unsaved
from dd_lightning.learner.state.entries import stepped_by

CHECKS: Sequence[Any] = (Unsaved, FirstPass, NoGradient)  # on rank 0


class TrainingWatch:
    """Passes each event of a training on to the checks, from its start until the learner leaves."""

    def __init__(self) -> None:
        self.trail = Trail(())  # of the trained weights
        self.ranks: RanksAgree | None = None  # in a group
        self._checks: list[Check] = []

    def begin(self, module: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Begin to follow the weights. Every rank calls this, once the global ones are loaded."""
        self.trail = guarded(Trail.subject, self.trail, Trail, stepped_by(optimizers, module))
        self._checks = [self.trail]

    def add_checks(self, training: Training) -> None:
        """Add the checks that only rank 0 makes."""
        self._checks += [guarded(check.subject, Check(), check, training) for check in CHECKS]

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Return the closure that the optimizer's step is to use."""
        for check in self._checks:
            closure = check.run(check.before_step, closure) or closure
        return closure

    def after_step(self) -> None:
        if self.ranks is not None:
            self.ranks.after_step()  # it is collective, so no guard may swallow its errors
        for check in self._checks:
            check.run(check.after_step)

    def after_merges(self) -> None:
        for check in self._checks:
            check.run(check.after_merges)

    def close(self) -> None:
        """Remove the hooks, and let go of the model."""
        if self.ranks is not None:
            self.ranks.close()
        self.trail = Trail(())
        self.ranks = None
        self._checks = []
