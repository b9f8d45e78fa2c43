"""The ranks of a late, fast learner make the same steps, although only one tests for some."""

import contextlib
import functools
import os
import sys
import time
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from dd_lightning import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.forked import Forked
from tests.learner.loops.test_loops_in_groups import AS_TORCHRUN
from tests.socket_run import run_over_sockets
from tests.trainers import QUIET

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(600),
]
MODULE = "tests.learner.clock.test_milestones_in_groups"
STEPS, LATE_BY, OF_RANK_0 = 90, 40, [23, 77]


def wait_for(name):
    deadline = time.monotonic() + 300
    while not Path(name).exists():
        assert time.monotonic() < deadline, f"{name} does not come"
        time.sleep(0.05)


class Module(pl.LightningModule):
    def __init__(self, is_late):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.is_late, self.steps, self.turns = is_late, [], 0

    def training_step(self, batch, _):
        self.steps.append(int(self.global_step))
        if self.global_rank == 0 and self.global_step in OF_RANK_0:
            self.turns += 1
        if self.is_late and not self.trainer.strategy.is_idle:
            Path("second").touch()
        elif not self.is_late and self.global_step >= LATE_BY:
            Path("first").touch()
            wait_for("second")
            time.sleep(0.2)
        return self.layer(batch.float()[:, None] / 4000).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def rank(folder):
    os.chdir(folder)
    name, number = os.environ["DD_LEARNER"], int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{folder}/store{name}", rank=number, world_size=2)
    if is_late := name == "1":
        wait_for("first")
    torch.manual_seed(0)
    strategy = DecoupledDiLoCoStrategy(inner="ddp", tokens=lambda _: 1 if is_late else 1000)
    trainer = pl.Trainer(**QUIET | {"devices": 2, "max_steps": STEPS}, strategy=strategy)
    trainer.fit(module := Module(is_late), DataLoader(range(4000), 2, shuffle=True))
    torch.save((module.steps, module.turns), f"{name}-{number}.pt")


def test_both_ranks_skip_and_repeat_alike(tmp_path):
    timeouts = {"heartbeat": 15.0, "lease": 60.0}
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts})

    def group(name, address):
        env = os.environ | AS_TORCHRUN | {"DD_SYNCER": address, "DD_LEARNER": name}
        with (log := tmp_path / f"{name}.log").open("w") as file, contextlib.ExitStack() as end:
            ranks = []
            for number in "01":
                own = env | {"RANK": number, "LOCAL_RANK": number}
                ranks.append(Forked(MODULE, str(tmp_path), stdout=file, stderr=file, env=own))
                end.callback(ranks[-1].kill)
            assert [process.wait(400) for process in ranks] == [0, 0], log.read_text()

    run_over_sockets(tmp_path, config, *(functools.partial(group, name) for name in "01"))
    (steps, turns), (others, _) = (torch.load(tmp_path / f"1-{number}.pt") for number in "01")
    assert steps == others and len(set(steps)) < STEPS
    assert turns == len(OF_RANK_0)


if __name__ == "__main__":
    rank(*sys.argv[1:])
