"""A user's script, as the releases ran it: `train.py FOLDER SECONDS_A_STEP [CHECKPOINT]`."""

import sys
import time

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader, TensorDataset

from dd_lightning import DecoupledDiLoCoStrategy

STEPS = 120


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1)
        )

    def training_step(self, batch, _):
        time.sleep(float(sys.argv[2]))
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


if __name__ == "__main__":
    x = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
    saving = pl.callbacks.ModelCheckpoint(
        sys.argv[1], every_n_train_steps=10, save_last=True, save_top_k=0
    )
    trainer = pl.Trainer(
        strategy=DecoupledDiLoCoStrategy(),
        accelerator="cpu",
        devices=1,
        max_steps=STEPS,
        max_epochs=-1,
        default_root_dir=sys.argv[1],
        callbacks=[saving],
        logger=False,
        enable_progress_bar=False,
    )
    data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
    trainer.fit(Model(), data, ckpt_path=sys.argv[3] if len(sys.argv) > 3 else None)
