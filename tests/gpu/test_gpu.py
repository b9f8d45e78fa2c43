"""Learners on a real accelerator: `make test-gpu`.

Written without a device at hand: these tests have run on a pretended one only, where times say
nothing. What runs everywhere is `tests/integration/test_no_step_waits.py` and
`tests/unit/test_transfers.py`, the same code on a pretended device.
"""

from __future__ import annotations

import contextlib
import statistics
import time

import lightning.pytorch as pl
import pytest
import torch
from torch import nn

from dd_lightning.learner import DecoupledDiLoCoStrategy, ModelValues
from dd_lightning.protocol import SyncerConfig
from dd_lightning.records import TAPE, read_tape
from tests.memory_syncer import memory_syncers
from tests.syncer_process import Syncer
from tests.trainers import QUIET, Regression, loader

HAS_DEVICE = torch.accelerator.is_available()
pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not HAS_DEVICE, reason="needs an accelerator, and torch finds none here"),
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
]
ADDRESS = "tcp://127.0.0.1:1"
STEP_S = 0.2
FRAGMENT = 100_000_000  # elements


@pytest.fixture
def syncer(monkeypatch):
    with memory_syncers(monkeypatch) as start:
        yield start


@contextlib.contextmanager
def no_waits():
    """In the block torch raises where this thread would wait for the device; on CUDA only."""
    if not torch.cuda.is_available():
        yield
        return
    before = torch.cuda.get_sync_debug_mode()
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)


def filled(values, number):
    return {info.name: torch.full(info.shape, float(number)) for info in values.infos}


def test_copies_have_the_values_of_their_boundary():
    device = torch.accelerator.current_accelerator()
    module = nn.Linear(4096, 4096).to(device)
    values = ModelValues(module)
    values.place([[info.name for info in values.infos]])
    staged = [values.staging.add(filled(values, number)) for number in range(1, 4)]
    read = []
    for one in staged:
        values.staging.go_on()
        if not one.is_near:
            values.write(0, one)  # copied now, which may wait
            continue
        with no_waits():
            values.write(0, one)
            read.append(values.read(0))
            with torch.no_grad():
                for parameter in module.parameters():
                    parameter.mul_(-1.0)
    assert len(read) == 3
    for number, copies in enumerate(read, start=1):
        assert all(bool((copies[name] == number).all()) for name in copies)


def test_a_learner_trains_on_the_device_and_no_boundary_waits_for_it(syncer, monkeypatch):
    boundary = DecoupledDiLoCoStrategy._boundary

    def watched(self):
        last = self._joined.steps + 1 >= self._trainer.max_steps
        with contextlib.nullcontext() if last else no_waits():
            boundary(self)

    algorithm = {"fragments": 2, "sync_every": 4, "wait": "overlap", "overlap": 1}
    running = syncer(SyncerConfig.load({"algorithm": algorithm, "learners": 1}))
    strategy = DecoupledDiLoCoStrategy(ADDRESS)
    monkeypatch.setattr(type(strategy), "_boundary", watched)
    options = {**QUIET, "accelerator": "gpu", "strategy": strategy, "max_steps": 40}
    module = Regression()
    pl.Trainer(**options).fit(module, loader())
    assert len(running.events("merge")) > 10
    (ledger,) = running.events("ledger")
    assert {row["processed"] for row in ledger["fragments"]} == {4 * 40}


def test_a_boundary_of_a_large_fragment_takes_less_than_a_hundredth_of_a_step():
    """Of 200 ms, with 100 million parameters that leave and as many that come."""
    device = torch.accelerator.current_accelerator()
    module = nn.Linear(10_000, FRAGMENT // 10_000, bias=False).to(device)
    values = ModelValues(module)
    values.place([["weight"]])
    theta = filled(values, 1)
    taken = []
    for _ in range(8):
        staged = values.staging.add(theta)
        torch.accelerator.synchronize()
        began = time.perf_counter()
        values.write(0, staged)
        copies = values.read(0)
        torch.accelerator.current_stream().synchronize()  # what the next step has to wait for
        taken.append(time.perf_counter() - began)
        assert copies["weight"][0, 0] == 1.0
    assert statistics.median(taken) < 0.01 * STEP_S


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


def seconds_a_step(rows, steps, strategy="auto"):
    options = {**QUIET, "accelerator": "gpu", "strategy": strategy, "max_steps": steps}
    module = Busy(rows)
    pl.Trainer(**options).fit(module, torch.utils.data.DataLoader(range(steps)))
    (first, began), (last, ended) = module.times
    return (ended - began) / (last - first)


@pytest.mark.timeout(900)
def test_a_learner_of_large_fragments_steps_as_fast_as_plain_lightning(tmp_path):
    rows = round(1024 * STEP_S / seconds_a_step(1024, 12))
    plain_s = seconds_a_step(rows, 200)
    running = Syncer(tmp_path, "learners=1", "algorithm=paper", "algorithm.fragments=4")
    try:
        own_s = seconds_a_step(rows, 200, DecoupledDiLoCoStrategy(running.address))
    finally:
        running.kill()
    assert sum(row["event"] == "merge" for row in read_tape(tmp_path / TAPE)) > 12
    assert plain_s / own_s >= 0.99
