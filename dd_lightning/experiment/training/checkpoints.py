"""Saves a task's learner, regularly and when it is told to end.

On SIGTERM Lightning ends the loop between two steps, so that what is written is whole.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException

from dd_lightning.learner.checkpoints import remove, remove_unfinished

log = logging.getLogger(__name__)
CHECKPOINTS = "checkpoints"  # folder of a learner's own, in learners/<id>
OWN_NAME = re.compile(r"epoch=\d+-step=\d+(-v\d+)?\.ckpt")  # as Lightning names a checkpoint


def checkpoints_in(folder: Path) -> set[str]:
    return {str(path) for path in folder.glob("*.ckpt") if path.exists()}  # no link to nothing


class Checkpoints(ModelCheckpoint):
    """Lightning's callback, which also saves at SIGTERM, and spends at most `SHARE` on saving.

    It does not write at other exceptions: a half-done step is no state to continue from. A full
    disk costs the checkpoint, and not the training.

    Args:
        interval_s: gives the seconds between checkpoints for the model's number of parameters.
        replaces_loaded: whether to delete the checkpoint of this start once there is a newer one.
            Lightning would keep it, so that every restart took more of the disk.
    """

    SHARE = 0.1  # of the time, at most

    def __init__(
        self,
        interval_s: Callable[[int], float] | None = None,
        replaces_loaded: bool = False,
        **options: Any,
    ) -> None:
        # With the counter, a restart could leave `last.ckpt` behind and go on in `last-v1.ckpt`.
        super().__init__(enable_version_counter=False, save_on_exception=True, **options)
        self._interval_s = interval_s
        self._replaces_loaded = replaces_loaded
        self._replaces: Path | None = None
        self._is_refused = False  # the last checkpoint, by the disk
        self._state_key = super().state_key

    @property
    def state_key(self) -> str:
        """Lightning's key names the interval, and must not change when the interval does."""
        return self._state_key

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if self._replaces_loaded and trainer.ckpt_path:
            loaded = Path(trainer.ckpt_path).resolve()
            self._replaces = loaded if OWN_NAME.fullmatch(loaded.name) else None
        if self._interval_s is not None:
            parameters = sum(weight.numel() for weight in pl_module.parameters())
            self._train_time_interval = timedelta(seconds=self._interval_s(parameters))

    def on_train_batch_end(self, *arguments: Any, **options: Any) -> None:
        began_s = time.monotonic()
        super().on_train_batch_end(*arguments, **options)
        least = timedelta(seconds=(time.monotonic() - began_s) / self.SHARE)
        if self._train_time_interval is not None and least > self._train_time_interval:
            self._train_time_interval = least
            log.info("a checkpoint takes long: the next ones come %s apart, not as asked", least)

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Save the last step, for a resume. Lightning does so only if it has never saved."""
        if trainer.global_step != self._last_global_step_saved or self._is_refused:
            metrics = self._monitor_candidates(trainer)
            self._save_topk_checkpoint(trainer, metrics)
            self._save_last_checkpoint(trainer, metrics)

    def on_exception(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, exception: BaseException
    ) -> None:
        if isinstance(exception, SIGTERMException):
            super().on_exception(trainer, pl_module, exception)

    def _find_last_checkpoints(self, trainer: pl.Trainer) -> set[str]:
        """Let `ckpt_path="last"` find all checkpoints, since a kill may precede the link."""
        return checkpoints_in(Path(self.dirpath or os.devnull))

    def _save_checkpoint(self, trainer: pl.Trainer, filepath: str) -> None:
        strategy: Any = trainer.strategy
        refusal = ""
        try:
            super()._save_checkpoint(trainer, filepath)
        except (OSError, RuntimeError) as error:  # torch hides the first behind the second
            cause = error if isinstance(error, OSError) else error.__context__
            if not isinstance(cause, OSError):
                raise
            refusal = cause.strerror or str(cause)
            strategy.barrier("Trainer.save_checkpoint")  # where ranks without an error wait
        self._is_refused = bool(strategy.broadcast(refusal))
        if not trainer.is_global_zero:
            return
        new = Path(filepath).resolve()
        old = self._replaces
        if self._is_refused:
            remove_unfinished(new.parent)
            strategy._joined._warn(
                f"its disk takes no checkpoint ({refusal}), so it trains on without new ones"
            )
        elif old is not None and old != new and old.parent == new.parent:
            remove(old)
            self._replaces = None

    def _save_last_checkpoint(self, *arguments: Any) -> None:
        if not self._is_refused:
            super()._save_last_checkpoint(*arguments)

    def _remove_checkpoint(self, trainer: pl.Trainer, filepath: str) -> None:
        if self._is_refused:
            self.best_model_path = filepath  # it stays until a newer one is written
        else:
            super()._remove_checkpoint(trainer, filepath)
