"""Finds the last step at which a script sets its learning rates by hand, as a warm-up does.

Those rates then stay, so a Trainer that skips steps must not skip that one. A skip has passed it if
the step before has changed the rates, and the step after has not. The Trainer then takes the skip
back, and finds the step by bisection, with idle batches.
"""

from __future__ import annotations

from typing import Any


class RatesByHand:
    """Tells the changes of rates that a step's hooks make from those of the Trainer's schedulers.

    Args:
        were_set: the last step has changed them.

    Attributes:
        end: while the search lasts, the lowest position that is known to change nothing.
    """

    def __init__(self, trainer: Any, were_set: bool) -> None:
        self._trainer = trainer
        self.were_set = were_set
        self.are_set = False  # in the present step
        self.end: int | None = None
        self._rates: list[float] = []

    def begin_step(self) -> None:
        self.are_set = False
        self.accept()

    def accept(self) -> None:
        """The schedulers have stepped."""
        self._rates = self.read()

    def look(self) -> None:
        """The script's hooks have run."""
        self.are_set |= self.read() != self._rates

    def end_step(self, position: int, has_skipped: bool) -> bool:
        """Return whether the skip before the step at this position is to be taken back."""
        self.look()
        if self.were_set and has_skipped and not self.are_set:
            self.end = position
            return True
        self.were_set = self.are_set and position + 1 != self.end
        if not self.were_set:
            self.end = None
        return False

    def read(self) -> list[float]:
        """Return the present rates."""
        groups = (group for own in self._trainer.optimizers for group in own.param_groups)
        return [rate for group in groups if isinstance(rate := group.get("lr"), float)]
