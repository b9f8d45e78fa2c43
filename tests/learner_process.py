"""A learner as a process of its own: `python -m tests.learner_process ADDRESS ID ...`.

Prints "training" after its first step; ends when the syncer says so, or with an exception.
"""

from __future__ import annotations

import argparse
import time

import lightning.pytorch as pl

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.trainers import QUIET, Regression, loader


class Tell(pl.Callback):
    """Says when it trains; a step takes at least so long."""

    def __init__(self, step_s):
        self.step_s = step_s

    def on_train_batch_end(self, trainer, *_):
        time.sleep(self.step_s)
        if trainer.strategy.own_steps == 1:
            print("training", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("address")
    parser.add_argument("learner")
    parser.add_argument("--width", type=int, default=5, help="of the model")
    parser.add_argument("--connect-timeout", type=float, default=30.0)
    parser.add_argument("--step-s", type=float, default=0.0)
    parser.add_argument("--folder", help="of its checkpoints, from the last of which it goes on")
    arguments = parser.parse_args()
    strategy = DecoupledDiLoCoStrategy(
        arguments.address,
        learner=arguments.learner,
        connect_timeout=arguments.connect_timeout,
    )
    tell = Tell(arguments.step_s)
    options, last = QUIET | {"callbacks": [tell]}, None
    if arguments.folder:
        folder = f"{arguments.folder}/{arguments.learner}"
        saves = pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=10, save_last=True)
        options, last = QUIET | {"callbacks": [tell, saves], "enable_checkpointing": True}, "last"
    trainer = pl.Trainer(**options, strategy=strategy, max_steps=-1)
    trainer.fit(Regression(width=arguments.width), loader(), ckpt_path=last)
