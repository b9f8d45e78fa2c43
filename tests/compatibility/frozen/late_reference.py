"""A late learner caches the same reference outputs, and trains the run's weights."""

import time

import torch
import toy

import dd_lightning


class Module(toy.Module):
    trained = None

    def on_train_start(self):
        self.reference = self.net(torch.zeros(1))["loss"].item()

    def training_step(self, batch, index):
        if self.trained is None and not getattr(self.trainer.strategy, "is_idle", False):
            self.trained = self.net.bias.item()
        return self.net(batch)

    def on_train_batch_end(self, *_):
        time.sleep(0.02)
        if self.trainer.strategy.schedule_step >= 36:
            toy.pace()


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    has_option = hasattr(dd_lightning.DecoupledDiLoCoStrategy().options, "start_weights")
    options = {"start_weights": "script"} if has_option else {}
    strategy = dd_lightning.DecoupledDiLoCoStrategy(**options)
    module = Module()
    toy.trainer(strategy=strategy, max_steps=toy.STEPS).fit(module, toy.loader())
    return module.reference, module.trained


def check(first, second, log):
    assert first == [1, 0] and second[0] == 1 and second[1] > 0.1, second


if __name__ == "__main__":
    toy.report(main())
