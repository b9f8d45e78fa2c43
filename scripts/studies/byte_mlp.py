"""A language model of 33k parameters for studies that need many runs.

It predicts a byte from the six before it. It has 24 tensors, one for each fragment of a default
run. A GPT needs three blocks for so many, and several times the CPU for a step.
"""

from __future__ import annotations

import math
from typing import Any

import lightning.pytorch as pl
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from dd_lightning.tasks.group_losses import log_group_losses

VOCABULARY = 256
CONTEXT = 6
EMBEDDING = 16
WIDTH = 48
BLOCKS = 5
WARMUP_STEPS = 30


class ByteMLP(pl.LightningModule):
    """A residual MLP, trained by AdamW on a cosine schedule."""

    def __init__(self, lr: float = 8e-3) -> None:
        super().__init__()
        self.lr = lr
        self.embedding = nn.Embedding(VOCABULARY, EMBEDDING)
        self.input = nn.Linear(CONTEXT * EMBEDDING, WIDTH, bias=False)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)) for _ in range(BLOCKS)
        )
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def losses(self, batch: dict[str, Tensor]) -> Tensor:
        """Return each sequence's mean cross-entropy, over the bytes that have a whole context."""
        contexts = batch["input_ids"].unfold(1, CONTEXT, 1)
        labels = batch["labels"][:, CONTEXT - 1 :]
        hidden = self.input(self.embedding(contexts).view(labels.numel(), -1))
        for block in self.blocks:
            hidden = hidden + block(hidden).relu()
        losses = F.cross_entropy(self.head(hidden), labels.flatten(), reduction="none")
        return losses.view_as(labels).mean(1)

    def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
        return self.losses(batch).mean()

    def validation_step(self, batch: dict[str, Tensor], _: int) -> None:
        losses = self.losses(batch)
        self.log("val_loss", losses.mean(), batch_size=len(losses))
        log_group_losses(self, losses, batch)

    def configure_optimizers(self) -> Any:
        steps = self.trainer.max_steps

        def factor(step: int) -> float:
            cosine = 0.55 + 0.45 * math.cos(math.pi * min(1.0, step / steps))
            return min((step + 1) / WARMUP_STEPS, cosine)

        optimizer = torch.optim.AdamW(self.parameters(), self.lr, betas=(0.9, 0.95), fused=True)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
