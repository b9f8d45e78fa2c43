"""Fine-tuning of a pretrained language model, as a user would write it.

Validation also logs `old_loss`, the loss on a text of the model's old domain. It rises as the
model forgets.
"""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import peft
import torch
import transformers
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

NEW_TEXT = "new.txt"
OLD_TEXT = "old.txt"
LENGTH = 64
VALIDATION_ROWS = 48
WARM_UP_STEPS = 8


class FineTuning(pl.LightningModule):
    """Trains all weights, or adapters of `lora_rank`, at a rate that falls linearly to zero."""

    def __init__(self, model: str, lr: float, lora_rank: int = 0) -> None:
        super().__init__()
        self.lr = lr
        net: Any = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        if lora_rank:
            net = peft.get_peft_model(
                net, peft.LoraConfig(r=lora_rank, target_modules="all-linear")
            )
        self.net = net.train()

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        loss: Tensor = self.net(batch[0], labels=batch[0]).loss
        return loss

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        for name, rows in zip(("val_loss", "old_loss"), batch, strict=True):
            self.log(name, self.net(rows, labels=rows).loss)

    def configure_optimizers(self) -> Any:
        trained = [p for p in self.parameters() if p.requires_grad]
        steps = self.trainer.max_steps
        optimizer = torch.optim.AdamW(trained, self.lr, fused=True)
        schedule = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda step: min((step + 1) / WARM_UP_STEPS, 1 - step / steps)
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Texts(pl.LightningDataModule):
    """The two texts in `folder`. The last tenth of the new one is held out."""

    def __init__(
        self,
        model: str,
        folder: str,
        batch_size: int,
        seed: int,
        validation_half: str,
        data_slot: int = 0,
        num_data_slots: int = 1,
    ) -> None:
        super().__init__()
        new, old = (_rows(model, Path(folder, name)) for name in (NEW_TEXT, OLD_TEXT))
        train, held_out = new.tensor_split([len(new) * 9 // 10])
        order = torch.randperm(len(train), generator=torch.Generator().manual_seed(seed))
        self._train = train[order][data_slot::num_data_slots]
        self._batch_size = batch_size
        halves = (rows[int(validation_half == "report") :: 2] for rows in (held_out, old))
        self._validation = [
            half[:: len(half) // VALIDATION_ROWS][:VALIDATION_ROWS] for half in halves
        ]

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(TensorDataset(self._train), self._batch_size)

    def val_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(TensorDataset(*self._validation), 2)


@functools.cache
def _rows(model: str, file: Path) -> Tensor:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    return torch.tensor(tokenizer(file.read_text())["input_ids"]).unfold(0, LENGTH, LENGTH)
