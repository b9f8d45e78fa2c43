"""Each named method, run by real Trainers and a syncer, beside a few lines of its equations."""

from __future__ import annotations

import threading
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from dd_lightning.algorithm import muon
from dd_lightning.algorithm.top_k import TopKCodec
from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.scripted_core import ScriptedCore
from tests.simulated_runs import settings_of
from tests.trainers import StartTogether, fit_plain, run_threads, values

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
ROUNDS = 2
SIDES = {96: 48, 128: 64, 130: 26}  # of the blocks, for the dimensions above 64 that occur here


class Bigrams(pl.LightningModule):
    """An embedding, a hidden matrix and a head."""

    def __init__(self, method):
        super().__init__()
        torch.manual_seed(0)
        self.method = method
        self.net = nn.Sequential(
            nn.Embedding(12, 8), nn.Linear(8, 96), nn.Tanh(), nn.Linear(96, 12)
        )

    def training_step(self, batch, batch_idx):
        return nn.functional.cross_entropy(self.net(batch[:, 0]), batch[:, 1])

    def configure_optimizers(self):
        if self.method == "muloco":
            return muon(self, lr=3e-3, adamw_lr=3e-3)
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


def batches(seed):
    return DataLoader(
        torch.randint(12, (2048, 2), generator=torch.Generator().manual_seed(seed)), 32
    )


def mean(deltas, errors):
    return deltas.mean(0)


def iso_c(deltas, errors):
    if deltas[0].ndim != 2:
        return deltas.mean(0)
    u, s, vh = torch.linalg.svd(deltas.mean(0), full_matrices=False)
    return s.mean() * u @ vh


def quantized_top_k(error):
    sent = error.clone().reshape(len(error), -1)
    height, width = (SIDES.get(one, one) for one in sent.shape)
    for block in (one for rows in sent.split(height) for one in rows.split(width, 1)):
        k = max(1, round(block.numel() * 128 / 4096))
        block[block.abs() < block.abs().flatten().sort().values[-k]] = 0
    if len(x := sent[sent != 0]) > 1:
        codes = ((x - x.mean()) / (1.5 * x.std()) + 2).round().clamp(0, 3)
        sent[sent != 0] = torch.stack([x[codes == code].mean() for code in codes])
    return sent.view_as(error)


def sparse_mean(deltas, errors):
    errors.mul_(0.95).add_(deltas)
    sent = torch.stack([quantized_top_k(one) for one in errors])
    errors -= sent
    return sent.sum(0) / (sent != 0).sum(0).clamp(min=1)


METHODS = {  # H, merge, outer rate, outer momentum
    "local_sgd": (24, mean, 1.0, 0.0),
    "muloco": (30, mean, 0.9, 0.8),
    "isoloco": (30, iso_c, 1.8, 0.8),
    "sparseloco": (15, sparse_mean, 1.0, 0.0),
}


def by_the_equations(method, learners):
    steps, merge, rate, momentum = METHODS[method]
    models = [Bigrams(method) for _ in range(learners)]
    workers = [(one, one.configure_optimizers(), iter(batches(i))) for i, one in enumerate(models)]
    theta = values(models[0])
    buffers = dict.fromkeys(theta, 0)
    errors = {name: torch.zeros(learners, *one.shape) for name, one in theta.items()}
    for _ in range(ROUNDS):
        for model, optimizer, data in workers:
            model.load_state_dict(theta)
            for _ in range(steps):
                optimizer.zero_grad()
                model.training_step(next(data), 0).backward()
                optimizer.step()
        for name in theta:
            delta = merge(
                theta[name] - torch.stack([values(m)[name] for m in models]), errors[name]
            )
            buffers[name] = momentum * buffers[name] + delta
            theta[name] -= rate * (delta + momentum * buffers[name])
    return theta


@pytest.mark.parametrize(("method", "learners"), [*((one, 2) for one in METHODS), ("isoloco", 1)])
def test_a_run_follows_the_equations(monkeypatch, method, learners):
    barrier = threading.Barrier(learners)

    def learn(index, model):
        strategy = DecoupledDiLoCoStrategy("tcp://127.0.0.1:1", learner=index, data="none")
        fit_plain(
            model, batches(index), ROUNDS * METHODS[method][0], strategy, [StartTogether(barrier)]
        )

    with memory_syncers(monkeypatch) as start:
        syncer = start(SyncerConfig.load({"algorithm": {"preset": method}, "learners": learners}))
        run_threads(*(partial(learn, index, Bigrams(method)) for index in range(learners)))
        found, warnings = syncer.parameters(), syncer.events("warning")
    torch.testing.assert_close(found, by_the_equations(method, learners), atol=1e-4, rtol=0)
    assert "Muon" not in str(warnings)


def test_muloco_chooses_muon_for_our_tasks_and_warns_a_script_without_it(tmp_path):
    task = settings_of(tmp_path, "algorithm=muloco", base=()).values["task"]
    assert task["module"]["optimizer"]["kind"] == "muon"
    core = ScriptedCore(1, preset="muloco", wait="never").started("0")
    core.opened(1).receive("0", core.contribution("0", 1), payload={})
    assert "needs Muon" in str(core.warnings)


@pytest.mark.parametrize("shape", [(128, 130), (96,), (5, 3, 2, 2), (1,)])
def test_top_k_sends_the_largest_of_each_block(shape):
    codec, tensor = TopKCodec(), torch.randn(shape, generator=torch.Generator().manual_seed(0))
    found = codec.decode(codec.encode(tensor), shape, torch.float32)
    torch.testing.assert_close(found, quantized_top_k(tensor))
    assert codec.num_bytes((128, 128), torch.float32) == 16 + 4 * 128 * 14 // 8


@pytest.mark.parametrize("shape", [(), (0, 3), (64, 64)])
@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf])
def test_top_k_keeps_zeros_and_hides_nothing_that_is_not_finite(shape, value):
    codec, tensor = TopKCodec(), torch.zeros(shape)
    tensor.view(-1)[-1:] = value
    found = codec.decode(codec.encode(tensor), shape, torch.float32)
    assert (found.any(), found.isfinite().all()) == (tensor.any(), tensor.isfinite().all())


@pytest.mark.parametrize(("size", "message"), [(16, "truncated"), (17, "outside a block")])
def test_top_k_refuses_damaged_bytes(size, message):
    with pytest.raises(ValueError, match=message):
        TopKCodec().decode(b"\xff" * size, (5,), torch.float32)
