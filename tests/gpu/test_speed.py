"""Speed on a real GPU (`make test-gpu`), which the emulator cannot tell."""

from __future__ import annotations

import statistics
import time

import lightning.pytorch as pl
import pytest
import torch
from torch import nn

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.learner.values import ModelValues
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from tests.gpu.devices import IS_REAL, on_gpu
from tests.syncer_process import Syncer
from tests.trainers import QUIET

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not IS_REAL, reason="needs a real GPU: make test-gpu"),
]
STEP_S = 0.2
FRAGMENT = 100_000_000  # elements


@on_gpu
def test_a_boundary_holds_training_up_for_less_than_one_copy_to_the_host():
    """Although a fragment leaves and one comes."""
    module = nn.ParameterList(torch.zeros(FRAGMENT, device="cuda") for _ in range(4))
    values = ModelValues(module)
    values.place([[info.name] for info in values.infos])
    theta, host = {"0": torch.ones(FRAGMENT)}, torch.empty(FRAGMENT, pin_memory=True)

    def seconds(work, *arguments):
        torch.cuda.synchronize()
        began = time.perf_counter()
        work(*arguments)
        torch.cuda.current_stream().synchronize()  # what the next step has to wait for
        return time.perf_counter() - began

    def boundary(staged):
        values.write(0, staged)
        values.read(0)

    own = [seconds(boundary, values.staging.add(theta)) for _ in range(8)]
    peer = [seconds(host.copy_, module[0].detach()) for _ in range(8)]
    assert statistics.median(own) < 0.5 * statistics.median(peer)


class Busy(pl.LightningModule):
    """Four fragments of `FRAGMENT` elements; `rows` of a batch set the time of a step."""

    def __init__(self, rows):
        super().__init__()
        width = round(FRAGMENT**0.5)
        self.net = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(4)))
        self.register_buffer("batch", torch.randn(rows, width), persistent=False)
        self.times = []

    def training_step(self, *_):
        if self.global_step in (self.trainer.max_steps // 4, self.trainer.max_steps - 1):
            self.batch.sum().item()  # the device has done all that it was given
            self.times.append((self.global_step, time.perf_counter()))
        return self.net(self.batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def seconds_a_step(rows, steps, address=None):
    strategy = DecoupledDiLoCoStrategy(address) if address else "auto"
    options = {**QUIET, "accelerator": "gpu", "strategy": strategy, "max_steps": steps}
    module = Busy(rows)
    pl.Trainer(**options).fit(module, torch.utils.data.DataLoader(range(steps)))
    (first, began), (last, ended) = module.times
    return (ended - began) / (last - first)


@pytest.mark.timeout(900)
def test_a_learner_of_large_fragments_steps_as_fast_as_plain_lightning(gpus, tmp_path):
    rows = round(1024 * STEP_S / gpus.run(seconds_a_step, 1024, 12))
    plain_s = gpus.run(seconds_a_step, rows, 200)
    running = Syncer(tmp_path, "learners=1", "algorithm=paper", "algorithm.fragments=4")
    try:
        own_s = gpus.run(seconds_a_step, rows, 200, running.address)
    finally:
        running.kill()
    assert sum(row["event"] == "merge" for row in read_tape(tmp_path / TAPE)) > 12
    assert plain_s / own_s >= 0.99
