"""Runs of a model with a tensor much larger than a fragment."""

from __future__ import annotations

import lightning.pytorch as pl
import pytest
import torch
from torch import nn

from dd_lightning.algorithm.fragments import join_rows
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.trainers import QUIET, StartTogether, loader, run_threads, threading

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
ADDRESS = "tcp://127.0.0.1:1"


class Vocabulary(pl.LightningModule):
    """Rows of `embed` that no batch has move only by merges and decay."""

    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.embed = nn.Embedding(20_000, 8)
        self.head = nn.Linear(8, 1)

    def training_step(self, batch, batch_idx):
        x, y = batch
        ids = (x[:, 0].abs() * 10_000).long() % 20_000
        return nn.functional.mse_loss(self.head(self.embed(ids)), y)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, weight_decay=0.01)


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_two_learners_merge_it_in_parts_and_have_it_whole(syncer, codec):
    algorithm = {
        "preset": "short_run", "fragments": 4, "sync_every": 4, "min_learners": 2, "codec": codec,
        "wait": "overlap", "overlap": 0, "quorum": "all",  # so that both end together
    }  # fmt: skip
    running = syncer(SyncerConfig.load({"algorithm": algorithm, "learners": 2}))
    together, modules, strategies = threading.Barrier(2), [Vocabulary(i) for i in range(2)], []

    def learner(i):
        strategies.append(DecoupledDiLoCoStrategy(ADDRESS, learner=str(i)))
        options = {**QUIET, "strategy": strategies[i], "max_steps": 12}
        trainer = pl.Trainer(**options, callbacks=[StartTogether(together)])
        return lambda: trainer.fit(modules[i], loader(i))

    run_threads(learner(0), learner(1))
    (layout,) = running.events("layout")
    assert len(layout["fragments"]) == 4
    assert max(layout["elements"]) < 1.01 * min(layout["elements"])
    assert {merge["fragment"] for merge in running.events("merge")} == {0, 1, 2, 3}
    theta = running.parameters()
    whole = join_rows(theta, theta)
    assert whole.keys() == {"embed.weight", "head.weight", "head.bias"}
    for strategy in strategies:
        found = Vocabulary(5)
        strategy.load_global(found)
        for name, parameter in found.named_parameters():
            # a later merge, or rounding, may lie between them; wrong rows would be off by 1
            torch.testing.assert_close(parameter.detach(), whole[name], rtol=0, atol=0.2)
