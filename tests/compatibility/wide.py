"""A user's script with a model that is large for a thin link. It resumes by itself, and runs until
it is stopped. Most weights are zero and stay so, which keeps an archive of its checkpoints small.
"""

import os
import time

import lightning.pytorch as pl
import torch


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.tables = torch.nn.ModuleList(
            torch.nn.Embedding.from_pretrained(torch.zeros(1024, 256), freeze=False) for _ in "ab"
        )

    def training_step(self, batch, _):
        time.sleep(0.1)
        return (sum(table.weight[0] for table in self.tables) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


if __name__ == "__main__":
    folder = f"wide-{os.environ['DD_LEARNER']}"
    saving = pl.callbacks.ModelCheckpoint(
        folder, every_n_train_steps=10, save_last=True, save_top_k=0
    )
    trainer = pl.Trainer(
        strategy="decoupled_diloco",
        accelerator="cpu",
        devices=1,
        max_steps=10_000,
        max_epochs=-1,
        callbacks=[saving],
        logger=False,
        enable_progress_bar=False,
    )
    targets = 1 + torch.randn(4096, 256, generator=torch.Generator().manual_seed(0))
    trainer.fit(Model(), torch.utils.data.DataLoader(targets, 8, shuffle=True), ckpt_path="last")
