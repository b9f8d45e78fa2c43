"""Scripts that write files and read them back, put together from random choices.

Each stamps what it writes with its name and the moment, and reports the stamps that it reads.
"""

from __future__ import annotations

import collections
import csv
import dataclasses
import random
import types
from pathlib import Path
from typing import Any, ClassVar

import lightning.pytorch as pl
import torch
from lightning.fabric import Fabric
from lightning.fabric import loggers as fabric_loggers
from lightning.pytorch.cli import LightningCLI
from torch.utils.data import DataLoader

import dd_lightning
from tests.support.loops import Net
from tests.trainers import QUIET

STEPS = 4
Pair = collections.namedtuple("Pair", "x note")


@dataclasses.dataclass
class Record:
    kind: ClassVar[str]
    x: Any


class Closed(collections.UserDict):
    def values(self):
        raise OSError("only `x` can be read")

    x = property(lambda self: self["x"])


BATCHES = {
    "record": Record,
    "pair": lambda x: Pair(x, [None, "text", torch.eye(2).to_sparse()]),
    "object": lambda x: types.SimpleNamespace(x=x),
    "closed": lambda x: Closed(x=x),
}
LOGGERS = {  # the class, and its arguments after the folder
    "": None,
    "numbered": ("CSVLogger", {}),
    "named": ("CSVLogger", {"version": "first_try"}),
    "flat": ("CSVLogger", {"name": "", "version": ""}),
    "board": ("TensorBoardLogger", {"version": 3, "sub_dir": "train"}),
}
FILES = ["model.ckpt", "out/model.ckpt", "checkpoints/final.ckpt"]


@dataclasses.dataclass(frozen=True)
class Files:
    loop: str = "trainer"
    logger: str = ""
    dirpath: str | None = None
    file: str = FILES[0]
    batch: str = "record"
    validates_first: bool = False

    @classmethod
    def draw(cls, rng: random.Random) -> Files:
        loop = rng.choice(["trainer", "trainer", "cli", "fabric", "plain"])
        places = rng.choice([*LOGGERS]), rng.choice([None, "checkpoints"]), rng.choice(FILES)
        return cls(loop, *places, rng.choice([*BATCHES]), rng.random() < 0.3)


class Stamped(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.stamp, self.loaded = Net(), None, None

    def transfer_batch_to_device(self, batch, *_):
        return batch

    def training_step(self, batch, _):
        self.log("writer", self.stamp[0], batch_size=1)
        return self.net(batch.x)

    def validation_step(self, batch, _):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

    def on_train_start(self):
        self.note = Path(self.trainer.log_dir, "note.txt")
        self.note.parent.mkdir(parents=True, exist_ok=True)
        self.note.write_text(str(self.stamp[0]))
        self.trainer.save_checkpoint(self.file)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["stamp"] = self.stamp

    def on_load_checkpoint(self, checkpoint):
        self.loaded = checkpoint["stamp"]


class Copy:
    """One process of a script. `options` are a learner's, or None for a plain run."""

    def __init__(self, files, number, options):
        self.files, self.number, self.options = files, number, options
        self.batches = DataLoader(torch.ones(STEPS, 3), collate_fn=self._collate)

    def _collate(self, rows):
        return BATCHES[self.files.batch](torch.stack(rows))

    def _loggers(self, module):
        if not self.files.logger:
            return []
        kind, arguments = LOGGERS[self.files.logger]
        return [getattr(module, kind)("logs", **arguments)]

    def phases(self):
        """Yield where another copy may take over, and last what this one has read back."""
        loop = self.files.loop
        found = yield from self._trainer() if loop in ("trainer", "cli") else self._own_loop()
        for logger in self.loggers:
            logger.finalize("success")
            if (table := Path(logger.log_dir, "metrics.csv")).exists():
                rows = csv.DictReader(table.read_text().splitlines())
                found["rows"] = [float(row["writer"]) == self.number for row in rows]
            found["event files"] = bool(list(Path(logger.log_dir).glob("events.*")))
        yield found

    def _trainer(self):
        saver = pl.callbacks.ModelCheckpoint(self.files.dirpath, save_last=True)
        self.loggers = self._loggers(pl.loggers)
        settings = QUIET | {"max_epochs": 1, "enable_checkpointing": True, "log_every_n_steps": 1}
        settings["limit_train_batches"] = STEPS // 2  # which a learner's divided epoch has too
        given = {"callbacks": [saver], "logger": self.loggers}
        if self.options:
            given["strategy"] = dd_lightning.DecoupledDiLoCoStrategy(**self.options)
        if self.files.loop == "cli":
            cli = _Cli(given, Stamped, trainer_defaults=settings, seed_everything_default=False)
            trainer, module = cli.trainer, cli.model
        else:
            trainer, module = pl.Trainer(**settings | given), Stamped()
        module.stamp, module.file = (self.number, "in the fit"), self.files.file
        if self.files.validates_first:
            trainer.validate(module, self.batches, verbose=False)
        yield
        trainer.fit(module, self.batches)
        yield
        module.stamp = (self.number, "after the fit")
        trainer.save_checkpoint(self.files.file)
        yield
        stamps = {"class": Stamped.load_from_checkpoint(self.files.file).loaded}
        stamps["best"] = Stamped.load_from_checkpoint(saver.best_model_path).loaded
        for path in (self.files.file, "last"):
            trainer.validate(module, self.batches, ckpt_path=path, verbose=False)
            stamps[path] = module.loaded
        found = {name: (writer == self.number, when) for name, (writer, when) in stamps.items()}
        found["note"] = module.note.read_text() == str(self.number)
        return found | {"config": module.note.with_name("config.yaml").exists()}

    def _own_loop(self):
        model, self.loggers, file = Net(), [], self.files.file
        optimizer, learner = torch.optim.SGD(model.parameters()), None
        if self.files.loop == "fabric":
            self.loggers, strategy = self._loggers(fabric_loggers), "auto"
            if self.options:
                strategy = dd_lightning.FabricStrategy(**self.options, package="lightning.fabric")
            fabric = Fabric(accelerator="cpu", strategy=strategy, devices=1, loggers=self.loggers)
            model, optimizer = fabric.setup(model, optimizer)
            save, load = fabric.save, fabric.load
            learner = self.options and strategy.learner
        else:
            learner = self.options and dd_lightning.Learner(model, optimizer, **self.options)
            place = dd_lightning.own_path if learner else Path
            Path(file).parent.mkdir(exist_ok=True)

            def save(path, state):
                torch.save(state, place(path))

            def load(path):
                return torch.load(place(path))

        save(file, {"stamp": (self.number, "before the training")})
        yield
        for batch in self.batches:
            model(batch.x)["loss"].backward()
            optimizer.step()
            for logger in self.loggers:
                logger.log_metrics({"writer": self.number})
            if learner and self.files.loop == "plain":
                learner.step(batch=batch)
        if learner:
            learner.end()
        yield
        save(file, {"stamp": (self.number, "after the training")})
        yield
        writer, when = load(file)["stamp"]
        return {file: (writer == self.number, when)}


class _Cli(LightningCLI):
    def __init__(self, given, *arguments, **options):
        self.given = given
        super().__init__(*arguments, args=[], run=False, **options)

    def _instantiate_trainer(self, config, callbacks):
        self.save_config_kwargs = {"overwrite": Path("earlier run").exists()}
        given = dict(self.given)
        callbacks = given.pop("callbacks")
        return super()._instantiate_trainer(config | given, callbacks)
