"""A task's data slot: which one its learner asks for, and how its data module gets it."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.site_settings import RUN_DATASET, Share
from dd_lightning.files import write_atomically
from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.records.data_account import ACCOUNT

log = logging.getLogger(__name__)
SLOT_FILE = "data_slot"  # in the learner's folder, so that a restart finds the same data
SLOT_TEXT = re.compile(r"([0-9]+)(?: \1)?\n")  # written twice, so that a flipped bit shows


def wanted_slot(learner: str, folder: Path, slots: int) -> int | None:
    """Return the slot that the learner had before, else that of its id, or None for any.

    Raises:
        SettingError: the file with its slot is damaged.
    """
    kept = folder / SLOT_FILE
    if kept.exists():
        found = SLOT_TEXT.fullmatch(kept.read_text(errors="replace"))
        if found is None:
            raise SettingError(
                f"{kept} is damaged. Write this learner's data slot into it, or delete it to take "
                "any free one."
            )
        return int(found[1])
    return int(learner) if learner.isdecimal() and int(learner) < slots else None


class KeepSlot(pl.Callback):
    """Stores the slot that the syncer gives when the learner joins.

    Args:
        site: the share of a site. No launcher has seen its own files, so this writes their account.
    """

    def __init__(self, folder: Path, site: Share | None = None) -> None:
        self._folder = folder
        self._has_own_files = site is not None and site.dataset != RUN_DATASET and not site.index

    def on_joined(self, trainer: Any) -> None:
        if not trainer.is_global_zero:
            return
        slot = trainer.strategy.given_slot
        self._folder.mkdir(parents=True, exist_ok=True)
        write_atomically(self._folder / SLOT_FILE, f"{slot} {slot}\n")
        if self._has_own_files and hasattr(trainer.datamodule, "account"):
            trainer.datamodule.account().write(self._folder / f"{ACCOUNT}.json")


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
