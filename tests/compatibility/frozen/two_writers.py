"""Both copies save and log under one name, and each reads back its own."""

import csv
from pathlib import Path

import lightning.pytorch as pl
import toy


class Module(toy.Module):
    def on_train_batch_end(self, *_):
        self.log("writer", float(toy.me()))

    def on_save_checkpoint(self, checkpoint):
        checkpoint["writer"] = toy.me()

    def on_load_checkpoint(self, checkpoint):
        self.writer = checkpoint["writer"]


def main():
    logger, saver = pl.loggers.CSVLogger("logs", version="a"), pl.callbacks.ModelCheckpoint("out")
    trainer = toy.trainer(
        logger=logger,
        log_every_n_steps=1,
        callbacks=[saver, toy.together()],
        enable_checkpointing=True,
    )
    trainer.fit(Module(), toy.loader())
    trainer.save_checkpoint("out/final.ckpt")
    toy.meet()
    rows = csv.DictReader(Path(logger.log_dir, "metrics.csv").read_text().splitlines())
    loaded = [Module.load_from_checkpoint(one) for one in ("out/final.ckpt", saver.best_model_path)]
    return [one.writer for one in loaded] + [float(row["writer"]) for row in rows]


def check(first, second, log):
    assert (first, second) == ([0] * 14, [1] * 14)
    assert Path("out/final.ckpt").exists() and len(list(Path().glob("out/learner-?/final.*"))) == 1


if __name__ == "__main__":
    toy.report(main())
