"""A learner that joins after the first step, but before the first merge, has missed nothing."""

import contextlib
import time

import pytest
import torch

from dd_lightning.learner.learner import Learner
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS
from tests.trainers import WAIT_S

pytestmark = [pytest.mark.integration, pytest.mark.patient]


def test_its_hooks_are_not_said_to_see_trained_weights(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    algorithm = {"preset": "auto", "min_learners": 2}
    config = SyncerConfig.load({"learners": 2, "algorithm": algorithm, "timeouts": {"start": 600}})
    models = [torch.nn.Linear(2, 2) for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
    initial = models[0].weight.detach().clone()
    with memory_syncers(monkeypatch) as start, contextlib.ExitStack() as stack:
        running = start(config)
        first = Learner(models[0], optimizers[0], syncer=ADDRESS, learner="0", max_steps=48)
        stack.callback(first.leave)
        first.start()
        models[0](torch.ones(2)).sum().backward()
        optimizers[0].step()
        first.step(tokens=1)
        deadline = time.monotonic() + WAIT_S
        while not running.events("state"):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        second = Learner(models[1], optimizers[1], syncer=ADDRESS, learner="1", max_steps=48)
        stack.callback(second.leave)
        second.join()
        assert not second.show_global_weights()
        assert models[1].weight.equal(initial)
