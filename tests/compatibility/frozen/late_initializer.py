"""A late learner initializes its model, and trains the run's weights."""

import time

import torch
import toy


class Module(toy.Module):
    def on_fit_start(self):
        self.reference = self.net.bias.item()

    def on_train_start(self):
        torch.nn.init.zeros_(self.net.bias)

    def training_step(self, batch, index):
        if not (hasattr(self, "trained") or getattr(self.trainer.strategy, "is_idle", False)):
            self.trained = self.net.bias.item()
        return self.net(batch)

    def on_train_batch_end(self, *_):
        time.sleep(0.02)
        if self.trainer.strategy.schedule_step >= toy.SAVED:
            toy.pace()


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    toy.trainer(max_steps=toy.STEPS).fit(module := Module(), toy.loader())
    return module.reference, module.trained


def check(first, second, log):
    assert first == [0, 0] and second[0] == 0 and second[1] > 0.1, second


if __name__ == "__main__":
    toy.report(main())
