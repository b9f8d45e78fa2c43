"""If asked, a late learner's `on_train_start` sees trained weights. Its epoch is the run's."""

import time

import toy


class Module(toy.Module):
    def on_train_start(self):
        self.copied, self.counts = self.net.bias.item(), []

    def on_train_batch_start(self, *_):
        self.counts.append((self.trainer.strategy.schedule_step, self.current_epoch))

    def on_train_batch_end(self, *_):
        time.sleep(0.02)
        if self.trainer.strategy.schedule_step >= toy.SAVED:
            toy.pace()


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    options = {"data": "seed", "start_weights": "global", "start_epoch": "run"}
    strategy = toy.dd_lightning.DecoupledDiLoCoStrategy(**options)
    toy.trainer(strategy=strategy, max_steps=toy.STEPS).fit(module := Module(), toy.loader())
    return module.copied, *module.counts[0]


def check(first, second, log):
    copied, step, epoch = second
    assert first == [0, 0, 0] and copied > 0.1 and epoch == step // 12 > 0, second


if __name__ == "__main__":
    toy.report(main())
