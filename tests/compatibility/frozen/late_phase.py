"""A phase that begins after the first epoch also begins in a late learner."""

import time

import toy


class Module(toy.Module):
    phase = 1

    def validation_step(self, *_):
        pass

    def on_validation_end(self):
        if self.current_epoch + 1 == 1:
            self.phase = 2

    def on_train_batch_end(self, *_):
        time.sleep(0.02)
        if self.trainer.strategy.schedule_step >= 36:
            toy.pace()


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    module = Module()
    trainer = toy.trainer(max_steps=toy.STEPS, num_sanity_val_steps=0)
    trainer.fit(module, toy.loader(), toy.loader())
    return module.phase


def check(first, second, log):
    assert first == second == 2


if __name__ == "__main__":
    toy.report(main())
