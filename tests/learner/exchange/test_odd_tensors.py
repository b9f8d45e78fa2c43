"""Models of many small tensors, in mixed dtypes and odd shapes, end where plain PyTorch does."""

import time

import pytest
import torch
from torch import nn

from dd_lightning import Learner
from dd_lightning.learner.attachment import Attachment
from dd_lightning.learner.exchange.unsent import hand_in
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers

pytestmark = [pytest.mark.integration, pytest.mark.patient]
STEPS = 16
SHAPES = [(), (0,), (3,), (0, 4), (6, 6), (2, 3, 2, 2), (257,)]
DTYPES = [torch.bfloat16, torch.float32, torch.float64]


def odd_model():
    torch.manual_seed(0)
    # Every dtype holds multiples of 1/64 exactly.
    weights = [(torch.randint(64, shape) / 64).to(dtype) for shape in SHAPES for dtype in DTYPES]
    return nn.ParameterList(weights)


def step(model, optimizer):
    for index, weight in enumerate(model):
        weight.grad = torch.full_like(weight, 1 + index % 4)
    optimizer.step()


def trained_plainly():
    model = odd_model()
    optimizer = torch.optim.SGD(model, lr=1 / 64)
    for _ in range(STEPS):
        step(model, optimizer)
    return {name: weight.detach().float() for name, weight in model.named_parameters()}


def stall_once(monkeypatch, seconds):
    """Let the next answer to the syncer take as long as that of a large model."""
    hand_over = Attachment.hand_over

    def stalled(*arguments):
        monkeypatch.setattr(Attachment, "hand_over", hand_over)
        time.sleep(seconds)
        hand_over(*arguments)

    monkeypatch.setattr(Attachment, "hand_over", stalled)


@pytest.mark.filterwarnings("ignore:the syncer did not confirm")
@pytest.mark.parametrize(
    ("codec", "error", "stall_s"), [("none", 0.0, 0), ("auto", 0.01, 0), ("none", 0.0, 3.5)]
)
def test_work_that_found_no_syncer_is_saved_and_handed_in(
    monkeypatch, tmp_path, codec, error, stall_s
):
    file = tmp_path / "unsent.pt"
    monkeypatch.setenv("DD_UNSENT", str(file))
    monkeypatch.setenv("DD_SYNCER", "tcp://127.0.0.1:1")  # a `MemorySyncer` answers in its place
    algorithm = {"preset": "auto", "fragments": 2, "sync_every": 4, "codec": codec}
    algorithm |= {"apply": "rebase", "outer": {"lr": 1.0, "momentum": 0.0}}
    timeouts = {"heartbeat": 1, "lease": 3, "round": 3, "flush": 3, "queue": 0.1, "reanchor": 0.1}
    config = SyncerConfig.load({"learners": 1, "algorithm": algorithm, "timeouts": timeouts})
    model = odd_model()
    optimizer = torch.optim.SGD(model, lr=1 / 64)
    with memory_syncers(monkeypatch) as start:
        syncer = start(config)
        with Learner(model, optimizer, learner="0", max_steps=STEPS) as learner:
            while not learner.done:
                if learner.steps >= STEPS // 2:
                    syncer.reachable = False
                    syncer.cut()
                step(model, optimizer)
                learner.step(tokens=1)
                time.sleep(0.02)
        assert file.exists()
        syncer.reachable = True
        stall_once(monkeypatch, stall_s)
        hand_in(file)
        torch.testing.assert_close(syncer.parameters(), trained_plainly(), atol=error, rtol=0)
