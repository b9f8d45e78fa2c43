"""A regression on ten columns, as a user would write it: an MLP, AdamW at a constant rate, and
targets that are not standardized. The data are drawn from Friedman's first function."""

from __future__ import annotations

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

COLUMNS = 10
WIDTH = 64
BATCH_SIZE = 32


class TabularModule(pl.LightningModule):
    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr
        self.net = nn.Sequential()
        for inputs in (COLUMNS, WIDTH, WIDTH):
            self.net.extend([nn.Linear(inputs, WIDTH), nn.ReLU()])
        self.net.append(nn.Linear(WIDTH, 1))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return nn.functional.mse_loss(self.net(batch[0])[:, 0], batch[1])

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        self.log("val_loss", self.training_step(batch, batch_idx))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=self.lr)


class TabularData(pl.LightningDataModule):
    def __init__(self, seed: int, data_slot: int = 0, num_data_slots: int = 1) -> None:
        super().__init__()
        self.seed = seed
        self.data_slot = data_slot

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(_rows(32768, 1 + 1000 * self.seed + self.data_slot), BATCH_SIZE)

    def val_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        return DataLoader(_rows(2048, seed=0), 2048)


def _rows(count: int, seed: int) -> TensorDataset:
    """Return samples whose noise has a variance of 1, which is the lowest possible loss."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.rand(COLUMNS, count, generator=generator)
    y = 10 * torch.sin(torch.pi * x[0] * x[1]) + 20 * (x[2] - 0.5) ** 2 + 10 * x[3] + 5 * x[4]
    return TensorDataset((x.T - 0.5) * 12**0.5, y + torch.randn(count, generator=generator))
