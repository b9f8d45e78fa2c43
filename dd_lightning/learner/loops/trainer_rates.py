"""Follows what a script does to its learning rates itself, so that a Trainer can skip steps."""

from __future__ import annotations

from typing import Any


class RatesByHand:
    """Tells the changes of rates that a step's hooks make from those of the Trainer's schedulers.

    The last rates that are set by hand stay, as after a warm-up, so their step must not be skipped.
    A skip has passed it if the step before has changed the rates, and the step after has not. The
    Trainer then takes the skip back, and finds the step by bisection, with idle batches.

    Args:
        were_set: the last step has changed them.

    Attributes:
        were_ever_set: any step of this process has changed them.
        end: while the search lasts, the lowest position that is known to change nothing.
    """

    def __init__(self, trainer: Any, were_set: bool) -> None:
        self._trainer = trainer
        self.were_set = were_set
        self.are_set = False  # in the present step
        self.were_ever_set = were_set
        self.end: int | None = None
        self._rates: list[float] = []
        self._counts: list[Any] = []  # of the schedulers, as the step began

    def begin_step(self) -> None:
        self.are_set = False
        self._counts = self._read_counts()
        self.accept()

    def accept(self) -> None:
        """The schedulers have stepped."""
        self._rates = self.read()

    def look(self) -> None:
        """The script's hooks have run."""
        self.are_set |= self.read() != self._rates
        self.were_ever_set |= self.are_set

    def look_at_start_hooks(self) -> None:
        """Under manual optimization, note rates that changed while no scheduler has stepped."""
        self.were_ever_set |= self.read() != self._rates and self._read_counts() == self._counts

    def _read_counts(self) -> list[Any]:
        configs = self._trainer.lr_scheduler_configs
        return [getattr(config.scheduler, "last_epoch", None) for config in configs]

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


class ToldEpochs:
    """Finds the schedulers that a script tells a fraction of an epoch, and moves them over a skip.

    torch recommends `scheduler.step(epoch + batch / batches)` for `CosineAnnealingWarmRestarts`.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._before: dict[Any, float] = {}
        self._strides: dict[Any, float] = {}  # by how much a step moves each of them

    def __contains__(self, scheduler: Any) -> bool:
        return scheduler in self._strides

    def begin_step(self) -> None:
        """The script is about to train a step, in which it steps its schedulers."""
        schedulers = (config.scheduler for config in self._trainer.lr_scheduler_configs)
        self._before = {own: _epoch_of(own) for own in schedulers if hasattr(own, "T_cur")}

    def end_step(self) -> None:
        """The script has made that step."""
        moves = {own: _epoch_of(own) - before for own, before in self._before.items()}
        self._strides = {own: move for own, move in self._strides.items() if own in moves}
        self._strides |= {own: move for own, move in moves.items() if 0 < move < 1}

    def skip(self, steps: int) -> None:
        """Tell them the epoch that the script would have after so many more steps."""
        for scheduler, stride in self._strides.items() if steps else ():
            scheduler.step(round(_epoch_of(scheduler) + steps * stride, 9))


def _epoch_of(scheduler: Any) -> float:
    """The scheduler rounds `last_epoch` down, and keeps the rest in `T_cur`."""
    return float(scheduler.last_epoch + scheduler.T_cur % 1)
