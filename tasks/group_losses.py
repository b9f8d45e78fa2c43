"""Validation loss of each group of the data (era, class, library), as `validation_loss_<group>`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor

GROUP, GROUP_NAMES = "group", "group_names"  # of a validation batch, see `ShardDataModule`
SET_NAME = "validation_set"  # of a batch that is all from one named set, see `StreamDataModule`


@dataclass(frozen=True, slots=True)
class GroupedCollate:
    """A batch that also says the group of each sample, from pairs of a sample and its group."""

    collate: Callable[[list[Any]], Any]
    names: tuple[str, ...]

    def __call__(self, pairs: list[tuple[Any, int]]) -> dict[str, Any]:
        samples, numbers = zip(*pairs, strict=True)
        group = {GROUP: torch.tensor(numbers), GROUP_NAMES: self.names}
        return {**self.collate(list(samples)), **group}


def in_named_set(name: str, collate: Callable[[Any], Any], samples: Any) -> dict[str, Any]:
    """Collate a batch that says from which validation set it is."""
    return {**collate(samples), SET_NAME: name}


def log_group_losses(module: pl.LightningModule, losses_B: Tensor, batch: dict) -> None:
    """Log the mean loss of each group's samples, over the whole validation; nothing where the batch
    does not say its samples' groups.

    Args:
        losses_B: loss of each sample, `[B]`.
        batch: its `group` holds numbers `[B]` of `group_names`.
    """
    if GROUP not in batch:
        return
    for number, name in enumerate(batch[GROUP_NAMES]):
        chosen = batch[GROUP] == number
        # every rank logs every group in every batch, also with weight 0: their sums are exchanged
        mean = (losses_B * chosen).sum() / chosen.sum().clamp(min=1)
        module.log(f"validation_loss_{name}", mean, batch_size=int(chosen.sum()), sync_dist=True)
