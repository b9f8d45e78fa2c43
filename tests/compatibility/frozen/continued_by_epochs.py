"""Both learners continue a plain checkpoint for two more epochs."""

import lightning.pytorch as pl
import numpy as np
import toy


class Module(toy.Module):
    def configure_optimizers(self):
        optimizer, scheduler = toy.scheduled(self)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def before():
    (trainer := toy.trainer(strategy="auto", max_epochs=5)).fit(Module(), toy.loader())
    trainer.save_checkpoint("plain.ckpt")


class Rates(pl.Callback):
    def __init__(self):
        self.all = []

    def on_train_batch_start(self, trainer, *_):
        toy.pace()
        self.all.append((trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"]))


def main():
    trainer = toy.trainer(max_epochs=7, callbacks=[rates := Rates()])
    trainer.fit(Module(), toy.loader(), ckpt_path="plain.ckpt")
    return rates.all


def check(first, second, log):
    for rows in (first, second):
        steps, rates = np.array(rows).T
        assert (steps[0], steps[-1]) == (60, 83), steps
        np.testing.assert_allclose(rates, toy.PEAK * (1 - steps / toy.STEPS))


if __name__ == "__main__":
    toy.report(main())
