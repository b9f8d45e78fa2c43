"""One process of an ordinary training script, in any of the four loops.

    python -m tests.support.preempted_site SCRIPT_AS_JSON FOLDER STEPS SIGNAL

It resumes from FOLDER/disk if that has a checkpoint, and sends itself the signal after so many
steps. Each rank appends its steps to a file in FOLDER.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import multiprocessing
import os
import sys
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import dd_lightning
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loops.fabric import FabricStrategy
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from tests.syncer_process import until
from tests.trainers import QUIET

MAX_STEPS = 150
EPOCH_STEPS = 10
BATCH_SIZE = 4
SAVES_EVERY = 4  # steps of its own


@dataclasses.dataclass(frozen=True)
class Script:
    loop: str
    data: str = "seed"
    interval: str = "epoch"  # at which the scheduler is stepped
    ranks: int = 1
    workers: int = 0
    accumulated: int = 1
    validates: bool = False  # Lightning's Trainer, which then also saves after each validation

    def __str__(self):
        changed = (f for f in dataclasses.fields(self) if getattr(self, f.name) != f.default)
        return "-".join(f"{field.name}={getattr(self, field.name)}" for field in changed)

    def samples(self):
        parts = 2 if self.data == "shard" else 1
        count = EPOCH_STEPS * self.accumulated * BATCH_SIZE * self.ranks * parts
        first = 0 if os.environ["DD_LEARNER"] == "tokyo" else count  # another site has its own
        return [{"ids": torch.tensor(first + index)} for index in range(count)]

    def loader(self, **options):
        options = options or {"shuffle": True}
        if self.workers:
            options |= {"num_workers": self.workers, "persistent_workers": True}
            options["multiprocessing_context"] = "fork"
        return DataLoader(self.samples(), BATCH_SIZE, **options)

    def optimizer_and_scheduler(self, model):
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        decay = 0.8 if self.interval == "epoch" else 0.98
        return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, decay)


def wait_for_report(learner):
    """Wait until the report of the last step has left, which takes a few milliseconds."""
    for link in (syncer.link for syncer in learner.session.syncers):
        until(lambda link=link: link.held.step == learner.own_steps and not link.progress.fresh)


class Diary:
    """Notes what each step has trained, and ends the process."""

    def __init__(self, folder, steps, signal):
        self.disk = folder / "disk"
        self.disk.mkdir(parents=True, exist_ok=True)
        self.learner = None
        self.is_idle = lambda: False  # in a Trainer's batch that trains nothing
        self.position = lambda: self.learner().steps
        self.made = 0
        self._file = folder / f"rank-{os.environ.get('RANK', 0)}.jsonl"
        self._steps = steps
        self._signal = signal
        self._ids = []

    def forward(self, ids):
        if self.is_idle():
            return
        if self.made == self._steps and not self._ids:
            wait_for_report(self.learner())
            if dist.is_initialized():
                dist.barrier()
            os.kill(os.getpid(), self._signal)
        self._ids += ids.tolist()
        self._position = self.position()

    def stepped(self, optimizer):
        if self.is_idle():
            return
        row = {"position": self._position, "ids": self._ids, "is_first": not self.made}
        with self._file.open("a") as file:
            print(json.dumps(row | {"rate": optimizer.param_groups[0]["lr"]}), file=file)
        self._ids = []
        self.made += 1


class Net(torch.nn.Module):
    def __init__(self, diary):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.note = diary.forward

    def forward(self, ids):
        if self.training:
            self.note(ids)
        return {"loss": self.layer(ids.float().sin()[:, None]).square().mean()}


def plain(script, diary):
    model = wrapped = Net(diary)
    loader = script.loader()
    if script.ranks > 1:
        dist.init_process_group("gloo")
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
        sampler = DistributedSampler(script.samples())
        loader = script.loader(sampler=sampler)
    optimizer, scheduler = script.optimizer_and_scheduler(model)
    options = {"scheduler": scheduler, "max_steps": MAX_STEPS, "data": script.data}
    learner = Learner(wrapped, optimizer, **options)
    diary.learner = lambda: learner
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "learner": learner}
    last = diary.disk / "last.pt"
    if last.exists():
        for name, saved in torch.load(last).items():
            state[name].load_state_dict(saved)
    with learner:
        loader = learner.prepare(loader)
        for epoch in itertools.count():
            if script.ranks > 1:
                sampler.set_epoch(epoch)
            for index, batch in enumerate(loader, 1):
                wrapped(**batch)["loss"].backward()
                if index % script.accumulated:
                    continue
                optimizer.step()
                diary.stepped(optimizer)
                optimizer.zero_grad()
                if script.interval == "step":
                    scheduler.step()
                learner.step(BATCH_SIZE)
                if diary.made % SAVES_EVERY == 0 and os.environ.get("RANK", "0") == "0":
                    torch.save({name: part.state_dict() for name, part in state.items()}, last)
                if learner.done:
                    return
            if script.interval == "epoch":
                scheduler.step()


def fabric(script, diary):
    from lightning.fabric import Fabric

    strategy = FabricStrategy(max_steps=MAX_STEPS, package="lightning.fabric", data=script.data)
    fabric = Fabric(accelerator="cpu", devices=script.ranks, strategy=strategy)
    fabric.launch()
    model = Net(diary)
    optimizer, scheduler = script.optimizer_and_scheduler(model)
    model, optimizer = fabric.setup(model, optimizer)
    strategy.add_scheduler(scheduler)
    loader = fabric.setup_dataloaders(script.loader())
    diary.learner = lambda: strategy.learner
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    last = diary.disk / "last.pt"
    if last.exists():
        fabric.load(last, state)
    while True:
        for index, batch in enumerate(loader, 1):
            fabric.backward(model(**batch)["loss"])
            if index % script.accumulated:
                continue
            try:
                optimizer.step()
            finally:  # SIGTERM ends the script in this call
                diary.stepped(optimizer)
            optimizer.zero_grad()
            if script.interval == "step":
                scheduler.step()
            if diary.made % SAVES_EVERY == 0:
                fabric.save(last, state)
            if strategy.learner.done:
                return strategy.learner.end()
        if script.interval == "epoch":
            scheduler.step()


def trainer(script, diary):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(diary)
            self.automatic_optimization = script.loop == "trainer"

        def training_step(self, batch, _):
            loss = self.net(**batch)["loss"]
            if self.automatic_optimization:
                return loss
            optimizer = self.optimizers()
            self.manual_backward(loss)
            optimizer.step()
            diary.stepped(optimizer)
            optimizer.zero_grad()
            return None

        def optimizer_step(self, epoch, index, optimizer, closure):
            optimizer.step(closure=closure)
            diary.stepped(optimizer)

        def on_train_epoch_end(self):
            if not self.automatic_optimization:
                self.lr_schedulers().step()

        def validation_step(self, batch, _):
            self.net(**batch)

        def configure_optimizers(self):
            optimizer, scheduler = script.optimizer_and_scheduler(self)
            return [optimizer], [{"scheduler": scheduler, "interval": script.interval}]

    saving = {"dirpath": diary.disk, "save_last": True}
    if script.loop == "trainer" and not script.validates:  # else it saves after each epoch
        saving["every_n_train_steps"] = SAVES_EVERY
    saver = pl.callbacks.ModelCheckpoint(**saving)
    strategy = DecoupledDiLoCoStrategy(data=script.data)
    diary.learner = lambda: strategy._learner
    diary.is_idle = lambda: strategy.is_idle
    options = QUIET | {"enable_checkpointing": True, "devices": script.ranks, "callbacks": [saver]}
    options["accumulate_grad_batches"] = script.accumulated
    fitter = pl.Trainer(**options, strategy=strategy, max_steps=MAX_STEPS)
    diary.position = lambda: fitter.global_step
    validation = DataLoader(script.samples()[:BATCH_SIZE], BATCH_SIZE) if script.validates else None
    fitter.fit(Module(), script.loader(), validation, ckpt_path="last")


def hugging_face(script, diary):
    import transformers
    from transformers.trainer_utils import get_last_checkpoint

    class Notes(transformers.TrainerCallback):
        def on_optimizer_step(self, *_, optimizer, **parts):
            diary.stepped(optimizer)

    callback = dd_lightning.DecoupledDiLoCoCallback(data=script.data)
    diary.learner = lambda: callback.learner
    arguments = transformers.TrainingArguments(
        str(diary.disk),
        max_steps=MAX_STEPS,
        per_device_train_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=script.accumulated,
        dataloader_num_workers=script.workers,
        save_steps=SAVES_EVERY,
        save_total_limit=1,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    parts = {"train_dataset": script.samples(), "callbacks": [Notes(), callback]}
    transformers.Trainer(Net(diary), arguments, **parts).train(get_last_checkpoint(diary.disk))


LOOPS = {"plain": plain, "fabric": fabric, "trainer": trainer, "manual": trainer}
LOOPS["hugging_face"] = hugging_face

if __name__ == "__main__":
    multiprocessing.current_process().daemon = False  # so that a fork may have loader workers
    multiprocessing.set_start_method("fork", force=True)
    given, folder, steps, signal = sys.argv[1:]
    script = Script(**json.loads(given))
    torch.manual_seed(0)
    LOOPS[script.loop](script, Diary(Path(folder), int(steps), int(signal)))
