"""A script that keeps its `max_epochs` beside `max_steps` has the plain learning rates."""

import numpy as np
import torch
import toy


class Module(toy.Module):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)
        return [optimizer], [cosine]

    def on_train_batch_start(self, *_):
        toy.pace()
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.rates.append((self.trainer.strategy.schedule_step // 12, rate))


def main():
    module = Module()
    module.rates = []
    toy.trainer(max_steps=48, max_epochs=4).fit(module, toy.loader())
    return module.rates


def check(first, second, log):
    epochs, rates = np.array(first + second).T
    assert second and set(epochs) == {0, 1, 2, 3}
    np.testing.assert_allclose(rates, toy.PEAK * (1 + np.cos(np.pi * epochs / 4)) / 2)


if __name__ == "__main__":
    toy.report(main())
