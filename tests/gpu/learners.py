"""Small learners for the ranks of the GPU tests: real Trainers, and a syncer in memory."""

import contextlib

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.strategies import FSDPStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.trainers import QUIET, loader

ADDRESS = "tcp://127.0.0.1:1"  # never dialled
IN_STEP = {"fragments": 2, "sync_every": 4, "wait": "overlap", "overlap": 1}  # repeatable


class Net(pl.LightningModule):
    """Its widths divide by no number of ranks. Under `inner="fsdp2"` it shards itself."""

    def __init__(self, norm=True):
        super().__init__()
        torch.manual_seed(0)
        between = nn.BatchNorm1d(7) if norm else nn.Identity()
        layers = nn.Linear(3, 7), between, nn.Tanh(), nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 1)
        self.net = nn.Sequential(*layers)

    def configure_model(self):
        if self.device_mesh is not None:
            for unit in (self.net[0], self.net[3], self.net):
                fully_shard(unit, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, _):
        return (self.net(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.5, foreach=False)


@contextlib.contextmanager
def syncer(**algorithm):
    """Which every strategy in the block reaches."""
    config = SyncerConfig.load({"algorithm": IN_STEP | algorithm, "learners": 1})
    with pytest.MonkeyPatch.context() as patch, memory_syncers(patch) as start:
        yield start(config)


def fit(module, inner="auto", data=None, validation=None, **options):
    """The Trainer after a fit of 12 steps on the GPU, unless `options` say otherwise."""
    if inner == "fsdp1":
        inner = FSDPStrategy(auto_wrap_policy={nn.Linear})
    strategy = DecoupledDiLoCoStrategy(ADDRESS, inner=inner)
    trainer = pl.Trainer(
        **QUIET | {"accelerator": "gpu", "max_steps": 12} | options, strategy=strategy
    )
    trainer.fit(module, loader(rows=256) if data is None else data, validation)
    return trainer
