"""Finds the moment at which the module is the one that `fit` returns, and hands that in."""

from __future__ import annotations

from typing import Any

from dd_lightning.learner.exchange.result import Result
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.lightning import TrainerFn
from dd_lightning.learner.loops.trainer_loops import UncopiedCallback


def hand_in(trainer: Any, learner: Learner) -> None:
    """Call it on all ranks after `on_train_end`.

    A whole model waits for `on_fit_end` too. Shards cannot, since Lightning moves them to the CPU.
    """
    if learner.group is not None and trainer.strategy.restore_checkpoint_after_setup:
        learner.hand_in_result()
    elif learner.result is not None:
        learner.result.is_put_off = True
        trainer.callbacks = [*trainer.callbacks, _AfterFit(learner.result)]


class _AfterFit(UncopiedCallback):
    def __init__(self, result: Result) -> None:
        self._result = result

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == TrainerFn.FITTING:
            self._result.hand_in()
            self._close(trainer)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._close(trainer)

    def _close(self, trainer: Any) -> None:
        trainer.callbacks = [other for other in trainer.callbacks if other is not self]
        self._result.close()
