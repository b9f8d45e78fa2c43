"""A learner that saves while it is cut off hands that training in from its next process."""

import time

import pytest
import torch

from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import LOOPS, ROWS, SAVED_AT, Net, Rows, plain

pytestmark = [pytest.mark.integration, pytest.mark.patient]
STEPS = 30


class Evicted(Exception):
    pass


@pytest.fixture
def evict(monkeypatch, tmp_path):
    def train(loop, **algorithm):
        algorithm |= {"preset": "auto", "fragments": 1, "sync_every": 2}
        syncer = start(SyncerConfig.load({"learners": 1, "algorithm": algorithm}))

        def after(steps):
            syncer.reachable = False
            syncer.cut()
            if steps > SAVED_AT:
                raise Evicted

        with pytest.raises(Evicted):
            loop(Net(), Rows(0), STEPS, after, tmp_path, learner="0")
        syncer.reachable = True
        return syncer

    with memory_syncers(monkeypatch) as start:
        yield train


@pytest.mark.filterwarnings("ignore:6 batches of this learner's data were used before")
@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before")
@pytest.mark.parametrize(
    ("loop", "apply"), [*((one, "auto") for one in LOOPS), ("plain", "rebase")]
)
def test_the_model_gets_the_steps_in_the_checkpoint(evict, tmp_path, loop, apply):
    syncer, made = evict(LOOPS[loop], apply=apply), []
    LOOPS[loop](Net(seed=1), Rows(0), STEPS, made.append, tmp_path, learner="0")
    first = syncer.events("contribution")[0]
    assert first["verdict"] == "accepted" and first["tokens"] == ROWS * first["step"]
    assert first["step"] > SAVED_AT and len(made) == STEPS - SAVED_AT


def test_weights_that_were_not_restored_never_enter_the_model(evict, tmp_path, caplog):
    syncer, saved = evict(plain), torch.load(tmp_path / "last.pt")
    saved["model"] = {name: one + 100 for name, one in saved["model"].items()}
    torch.save(saved, tmp_path / "last.pt")
    plain(Net(), Rows(0), STEPS, lambda _: time.sleep(0.01), tmp_path, learner="0")
    assert "does not hold that checkpoint's weights" in caplog.text and syncer.events("merge")
    assert max(one.abs().max() for one in syncer.theta.root.parameters()) < 10
