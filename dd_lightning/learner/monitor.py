"""The Lightning callback that logs how a learner does in its run; strategies themselves log not."""

from __future__ import annotations

import warnings
from typing import Any

import torch

from dd_lightning.learner.lightning import Callback, LightningModule, Trainer
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy


class DecoupledDiLoCoMonitor(Callback):
    """This callback logs rank 0's exchange with the syncer, through `self.log`.

    - `version_gap` counts the merges that have arrived and are not applied yet.
    - `staleness` says how many merges behind the last merged upload was.
    - `contributions` counts the uploads, with repeats, and `merged` those that were merged.
    - `fragments` counts the downloaded fragments of the global weights.
    - `bytes_sent` and `bytes_received` count the payload since this `fit` began.
    - `boundary_ms` is the time that the exchange took after the last step.

    Args:
        prefix: The names of the metrics begin with this.
    """

    def __init__(self, prefix: str = "diloco/") -> None:
        self.prefix = prefix

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Warns where it has nothing to log."""
        if stage == "fit" and not isinstance(trainer.strategy, DecoupledDiLoCoStrategy):
            warnings.warn(
                f"DecoupledDiLoCoMonitor has no effect under {type(trainer.strategy).__name__}: "
                "give the Trainer a DecoupledDiLoCoStrategy, or leave the callback out.",
                stacklevel=2,
            )

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """The figures as they are after this batch."""
        strategy = trainer.strategy
        if not isinstance(strategy, DecoupledDiLoCoStrategy) or not trainer.is_global_zero:
            return
        found: dict[str, float] = dict(strategy.traffic)
        if strategy.boundary_s is not None:
            found["boundary_ms"] = 1000.0 * strategy.boundary_s
        for name, value in found.items():
            # float32, whatever the module's precision makes the default
            figure = torch.tensor(value, dtype=torch.float32)
            pl_module.log(f"{self.prefix}{name}", figure, batch_size=1, rank_zero_only=True)
