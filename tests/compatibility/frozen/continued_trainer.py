"""Lightning's Trainer continues a plain checkpoint that only learner 0 has."""

import lightning.pytorch as pl
import toy


class Module(toy.Module):
    def configure_optimizers(self):
        optimizer, scheduler = toy.scheduled(self)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def before():
    (trainer := toy.trainer(strategy="auto", max_steps=toy.SAVED)).fit(Module(), toy.loader())
    trainer.save_checkpoint("plain.ckpt")


class Rates(pl.Callback):
    def __init__(self):
        self.all = []

    def on_train_batch_start(self, trainer, *_):
        if getattr(trainer.strategy, "is_idle", False):
            return
        toy.pace()
        self.all.append(
            (trainer.strategy.schedule_step, trainer.optimizers[0].param_groups[0]["lr"])
        )


def main():
    if toy.me() == 1:
        toy.wait_for("trains-0")
    trainer = toy.trainer(max_steps=toy.STEPS, callbacks=[rates := Rates()])
    trainer.fit(Module(), toy.loader(), ckpt_path=None if toy.me() else "plain.ckpt")
    return rates.all


def check(first, second, log):
    toy.check_continued(first, second)


if __name__ == "__main__":
    toy.report(main())
