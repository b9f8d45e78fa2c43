"""Train a small regression model with Lightning's Trainer.

dd-lightning run --learners 2 docs/examples/train.py
"""

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader, TensorDataset


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)
        )

    def training_step(self, batch, _):
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


if __name__ == "__main__":
    x = torch.randn(4096, 8)
    data = TensorDataset(x, x.sin().sum(1, keepdim=True))
    trainer = pl.Trainer(strategy="decoupled_diloco", devices=1, max_steps=1000)
    trainer.fit(Model(), DataLoader(data, batch_size=32, shuffle=True))
