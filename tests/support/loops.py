"""One training through each door: a plain loop, Fabric, Lightning's Trainer and Hugging Face's.

All train the same model on the same batches with AdamW and a falling learning rate, and have the
same arguments: the module, its batches, the steps, the learner's options, and

- `after`: called with the number of steps made in this process, after each of them;
- `folder`: a checkpoint is written there at step `SAVED_AT`, and loaded if it is there.
"""

from __future__ import annotations

import tempfile

import lightning.pytorch as pl
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.trainers import QUIET

ADDRESS = "tcp://127.0.0.1:1"
ROWS, SAVED_AT = 4, 6


class Net(nn.Module):
    def __init__(self, seed=0, dropout=0.0):
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.layers = nn.Sequential(nn.Linear(3, 6), nn.Dropout(dropout), nn.Linear(6, 1))
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.copy_(torch.randn(parameter.shape, generator=generator))

    def forward(self, x):
        return {"loss": (self.layers(x) - x.sin().sum(1, keepdim=True)).square().mean()}


class Rows(IterableDataset):
    """Endless, from a generator of its own."""

    def __init__(self, seed):
        self.seed = seed

    def __iter__(self):
        generator = torch.Generator().manual_seed(self.seed)
        while True:
            yield {"x": torch.randn(3, generator=generator)}


def optimizer_of(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))


def nothing(steps):
    pass


def plain(model, rows, steps, after=nothing, folder=None, **options):
    optimizer, scheduler = optimizer_of(model)
    options = {"syncer": ADDRESS, "prefix": "net"} | options
    learner = Learner(model, optimizer, scheduler=scheduler, max_steps=steps, **options)
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "learner": learner}
    if folder is not None and (folder / "last.pt").exists():
        for name, saved in torch.load(folder / "last.pt").items():
            state[name].load_state_dict(saved)
    batches, made = iter(DataLoader(rows, ROWS)), 0
    with learner:
        while not learner.done:
            loss = model(**next(batches))["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            learner.step(tokens=ROWS, loss=loss)
            if folder is not None and learner.steps == SAVED_AT:
                torch.save({k: one.state_dict() for k, one in state.items()}, folder / "last.pt")
            after(made := made + 1)
    return learner


def fabric(model, rows, steps, after=nothing, folder=None, **options):
    from lightning.fabric import Fabric

    options = {"syncer": ADDRESS, "prefix": "net"} | options
    strategy = FabricStrategy(max_steps=steps, package="lightning.fabric", **options)
    fabric = Fabric(accelerator="cpu", devices=1, strategy=strategy)
    optimizer, scheduler = optimizer_of(model)
    model, optimizer, scheduler = fabric.setup(model, optimizer, scheduler=scheduler)
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if folder is not None and (folder / "last.pt").exists():
        fabric.load(folder / "last.pt", state)
    try:
        for made, batch in enumerate(fabric.setup_dataloaders(DataLoader(rows, ROWS)), 1):
            fabric.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if folder is not None and strategy.learner.steps == SAVED_AT:
                fabric.save(folder / "last.pt", state)
            after(made)
            if strategy.learner.done:
                break
    except BaseException as error:  # as the end of a script does it
        strategy.learner.end(error)
        raise
    strategy.learner.end()
    return strategy


def trainer(model, rows, steps, after=nothing, folder=None, **options):
    class Module(pl.LightningModule):
        made = 0

        def __init__(self):
            super().__init__()
            self.net = model

        def training_step(self, batch, _):
            return self.net(**batch)

        def on_train_batch_end(self, *_):
            if self.trainer.strategy.is_idle:
                return
            if folder is not None and self.global_step == SAVED_AT:
                self.trainer.save_checkpoint(folder / "last.pt")
            self.made += 1
            after(self.made)

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_of(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    strategy = DecoupledDiLoCoStrategy(**{"syncer": ADDRESS} | options)
    last = folder / "last.pt" if folder is not None and (folder / "last.pt").exists() else None
    fitter = pl.Trainer(**QUIET, strategy=strategy, max_steps=steps)
    fitter.fit(Module(), DataLoader(rows, ROWS), ckpt_path=last)
    return strategy


def hugging_face(model, rows, steps, after=nothing, folder=None, arguments=(), **options):
    import transformers

    from dd_lightning.learner.loops.huggingface import DecoupledDiLoCoCallback

    class After(transformers.TrainerCallback):
        made = 0

        def on_step_end(self, args, state, control, **_):
            control.should_save = folder is not None and state.global_step == SAVED_AT
            self.made += 1
            after(self.made)

    callback = DecoupledDiLoCoCallback(**{"syncer": ADDRESS, "prefix": "net"} | options)
    with tempfile.TemporaryDirectory() as unused:
        usual = {"max_steps": steps, "per_device_train_batch_size": ROWS, "max_grad_norm": 0.0}
        usual |= {"save_strategy": "no", "report_to": [], "disable_tqdm": True, "use_cpu": True}
        settings = transformers.TrainingArguments(str(folder or unused), **usual | dict(arguments))
        fitter = transformers.Trainer(
            model,
            settings,
            train_dataset=rows,
            eval_dataset=[{"x": torch.ones(3)}],
            optimizers=optimizer_of(model),
            callbacks=[callback, After()],
        )
        saved = folder is not None and (folder / f"checkpoint-{SAVED_AT}").exists()
        try:
            fitter.train(resume_from_checkpoint=saved or None)
        except BaseException as error:  # as the end of a script does it
            callback.learner.leave(error)
            raise
    return callback


LOOPS = {"plain": plain, "fabric": fabric, "trainer": trainer, "hugging_face": hugging_face}
