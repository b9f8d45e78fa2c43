"""What the frozen scripts share. A sample is its own number."""

import json
import os
import time
from pathlib import Path

import lightning.pytorch as pl
import torch
import webdataset as wds
from torch.utils.data import DataLoader

import dd_lightning

ROWS, SAVED, STEPS, PEAK = 192, 60, 90, 0.01
ALL = list(range(ROWS))
CRASHED = 75  # the exit code after which a script is started again


def me():
    return int(os.environ["DD_LEARNER"])


def report(result):
    Path(__file__).with_name(f"result-{me()}.json").write_text(json.dumps(result))


def wait_for(name):
    deadline = time.monotonic() + 300
    while not Path(name).exists():
        assert time.monotonic() < deadline, f"no {name}"
        time.sleep(0.02)


def meet(name="met"):
    Path(f"{name}-{me()}").touch()
    wait_for(f"{name}-{1 - me()}")


def pace():
    """Make a step long enough for merges, and learner 0 slow until learner 1 trains too."""
    Path(f"trains-{me()}").touch()
    time.sleep(0.03 if Path("trains-1").exists() else 0.5)


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.seen = []
        for one in self.parameters():
            torch.nn.init.zeros_(one)

    def forward(self, rows):
        self.seen += rows.tolist()
        return {"loss": (super().forward(rows[:, None] / ROWS) - 1).square().mean()}


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()

    def training_step(self, batch, index):
        return self.net(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=PEAK)


def trainer(data="seed", **given):
    usual = {"accelerator": "cpu", "devices": 1, "max_epochs": -1 if "max_steps" in given else 1}
    usual |= dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar"], False)
    if "strategy" not in given:
        usual["strategy"] = dd_lightning.DecoupledDiLoCoStrategy(data=data)
    return pl.Trainer(**usual | given, enable_model_summary=False)


def loader():
    return DataLoader(ALL, 16, shuffle=True)


def together():
    """Return a callback under which both learners make every step. A slow one would skip some."""

    def keep_pace(trainer, *_):
        if trainer.num_training_batches < float("inf"):
            meet(f"step{trainer.global_step}")

    return pl.callbacks.LambdaCallback(
        on_train_start=lambda *_: meet("joined"), on_train_batch_start=keep_pace
    )


def fit(batches, data="auto"):
    """Return the samples of one epoch under the Trainer."""
    trainer(data, callbacks=[together()]).fit(module := Module(), batches)
    return module.net.seen


def loop(*loaders, **options):
    """Return the samples of one pass over each loader in a plain loop."""
    net, seen = Net(), []
    optimizer = torch.optim.SGD(net.parameters(), lr=PEAK)
    with dd_lightning.Learner(net, optimizer, **options) as learner:
        meet("joined")
        for one in loaders:
            for batch in learner.prepare(one):
                optimizer.zero_grad()
                net(batch)["loss"].backward()
                optimizer.step()
                learner.step(tokens=len(batch))
            seen, net.seen = [*seen, net.seen], []
    return seen


def scheduled(net):
    optimizer = torch.optim.Adam(net.parameters(), lr=PEAK)
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)


def check_continued(first, second):
    """Both are lists of a step's position and rate."""
    assert first[0][0] == SAVED <= second[0][0], (first[0], second[0])
    assert max(first[-1][0], second[-1][0]) == STEPS - 1
    for step, rate in first + second:
        assert abs(rate - PEAK * (1 - step / STEPS)) < 1e-9, (step, rate)


def shards(count=16):
    Path(f"copy-{me()}").mkdir(exist_ok=True)
    names = [f"copy-{me()}/{number:02}.tar" for number in range(count)]
    for number, name in enumerate(names):
        with wds.TarWriter(name, mtime=0) as writer:
            for row in ALL[number::count]:
                writer.write({"__key__": str(row), "txt": str(row)})
    return names


def row_of(sample):
    return int(sample["txt"])
