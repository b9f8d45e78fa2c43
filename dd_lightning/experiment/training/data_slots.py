"""Gives a task's data module its data slot, through the arguments of its constructor alone."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import lightning.pytorch as pl

from dd_lightning.learner.checkpoints import restore_rng, rng_states

log = logging.getLogger(__name__)


class SlotData(pl.Callback):
    """Builds the data module for the expected slot, and again if the syncer assigns another.

    Lightning needs a data module before the learner has joined and knows its slot. Changing an
    attribute afterwards would not do, because a constructor may have chosen its files already.

    Args:
        build: makes the data module from `data_slot` and `num_data_slots`.
        share: returns those two arguments for a slot of the run.
        expected: the slot that the learner will probably get.
    """

    def __init__(
        self,
        build: Callable[[int, int], pl.LightningDataModule],
        share: Callable[[int], tuple[int, int]],
        expected: int,
    ) -> None:
        self._build = build
        self._share = share
        self._built_for = share(expected)
        self._rng = rng_states()
        self._restored: dict[str, Any] | None = None
        self.data = build(*self._built_for)

    def on_load_checkpoint(
        self, trainer: pl.Trainer, pl_module: pl.LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        self._restored = checkpoint.get(type(self.data).__qualname__)

    def on_joined(self, trainer: Any) -> None:
        """Rebuild the data module if the syncer has assigned an unexpected part of the data.

        The strategy calls this on every rank, before the training loader is made.
        """
        part, parts = self._share(trainer.strategy.given_slot)
        log.info("data: it reads part %d of %d of its files", part + 1, parts)
        if (part, parts) == self._built_for:
            return
        current = rng_states()
        restore_rng(self._rng)  # so that a random split draws the numbers that it drew before
        self.data = self._build(part, parts)
        self._built_for = (part, parts)
        trainer._data_connector.attach_datamodule(trainer.lightning_module, self.data)
        trainer._data_connector.prepare_data()
        self.data.setup(stage=trainer.state.fn)
        restore_rng(current)
        if self._restored is not None:
            self.data.load_state_dict(self._restored)
