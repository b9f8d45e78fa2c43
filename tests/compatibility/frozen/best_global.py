"""A checkpoint that is chosen by `global/val_loss` has the weights that earned its score."""

import lightning.pytorch as pl
import numpy as np
import torch
import toy
from torch.utils.data import DataLoader

import dd_lightning


class Module(toy.Module):
    def validation_step(self, batch, index):
        self.log("val_loss", self.net(batch)["loss"])

    def on_train_batch_end(self, *_):
        toy.pace()


def main():
    savers = [
        pl.callbacks.ModelCheckpoint(folder, monitor=monitor, save_top_k=2)
        for folder, monitor in (("global", "global/val_loss"), ("own", "val_loss"))
    ]
    strategy = dd_lightning.DecoupledDiLoCoStrategy(validate_global=True)
    trainer = toy.trainer(
        strategy=strategy, max_steps=48, callbacks=savers, enable_checkpointing=True
    )
    trainer.fit(Module(), toy.loader(), DataLoader(toy.ALL, toy.ROWS))
    rows = torch.arange(toy.ROWS)
    return [
        (score.item(), Module.load_from_checkpoint(path).net(rows)["loss"].item())
        for path, score in savers[0].best_k_models.items()
    ]


def check(first, second, log):
    assert first and second
    scores, losses = np.array(first + second).T
    np.testing.assert_allclose(losses, scores, rtol=1e-5)


if __name__ == "__main__":
    toy.report(main())
