"""Sends samples of what a LightningModule logs in training to the syncer, for the run's loggers."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import torch

from dd_lightning.learner.shards import local_part
from dd_lightning.learner.transfers import Late
from dd_lightning.protocol.messages import MOST_LOGGED

if TYPE_CHECKING:
    from dd_lightning.learner.attachment import Attachment
    from dd_lightning.learner.lightning import Trainer

EVERY_S = 2.0  # as often as the syncer writes a learner's figures
MOST_LETTERS = 100  # of a name
KNOWN = ("train_loss", "tokens_per_s")  # the run has its own curves of these


class LoggedValues:
    """Takes a sample every `EVERY_S`, and sends it once the device has computed it."""

    def __init__(self) -> None:
        self._coming: dict[str, Late] = {}
        self._taken_s = -math.inf

    def after_batch(self, trainer: Trainer, syncer: Attachment) -> None:
        """Call this on rank 0 after `training_step`, where reading metrics needs no other rank."""
        now = syncer.comm.now()
        if not self._coming and now >= self._taken_s + EVERY_S:
            self._coming = _sample(trainer)
            self._taken_s = now
        if self._coming and all(pending.has_come for pending in self._coming.values()):
            values = tuple((name, pending.value) for name, pending in self._coming.items())
            syncer.comm.call(setattr, syncer.link.progress, "logged", values)
            self._coming = {}


def _sample(trainer: Trainer) -> dict[str, Late]:
    # `logged_metrics` also has those of the last validation, and `_results` only the training's.
    logged = trainer.logged_metrics
    results = (trainer._results or {}).values()
    names = (result.meta.name + end for result in results for end in ("", "_step", "_epoch"))
    found = [name for name in names if name and name in logged and name not in KNOWN]
    values = {name: local_part(torch.as_tensor(logged[name])) for name in found[:MOST_LOGGED]}
    return {
        name[:MOST_LETTERS]: Late(tensor.detach().float().mean()) for name, tensor in values.items()
    }
