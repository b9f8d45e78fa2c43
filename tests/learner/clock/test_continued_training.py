"""A run that continues a plain training. The frozen scripts show it in all four loops."""

from __future__ import annotations

import contextlib

import pytest
import torch

from dd_lightning.learner.learner import Learner
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS, Net
from tests.syncer_process import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:this learner begins with an empty inner optimizer"),
]
SAVED, STEPS = 200, 230


@pytest.fixture
def start(monkeypatch):
    def run(clock="run", **settings):
        algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1, "peer_state": "never"}
        settings |= {"learners": 2, "algorithm": algorithm | {"clock": clock}}
        return start(SyncerConfig.load(settings))

    with memory_syncers(monkeypatch) as start:
        yield run


class Loop:
    def __init__(self, made=0):
        self.model, self.rates = Net(), []
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 0.01, STEPS)
        for _ in range(made):
            self.step()

    def step(self):
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        self.optimizer.step()
        self.scheduler.step()

    def learner(self, name, **options):
        options |= {"scheduler": self.scheduler, "syncer": ADDRESS, "learner": name}
        return Learner(self.model, self.optimizer, max_steps=STEPS, **options)

    def train(self, learner, until_step=STEPS):
        while learner.steps < until_step:
            self.step()
            learner.step(1)


@contextlib.contextmanager
def joined(learner):
    learner.start()
    try:
        yield learner
    finally:
        learner.leave(says_goodbye=False)


@pytest.mark.parametrize("made", [SAVED, 0], ids=["restored scheduler", "new scheduler"])
def test_the_rates_are_the_plain_trainings_also_over_a_restart(start, made):
    start(clock="own")
    with joined((loop := Loop(made)).learner("0", start_step=SAVED)) as first:
        loop.train(first, SAVED + 10)
    again = loop.learner("0", start_step=SAVED + 10, takeover=True)
    again.load_state_dict(first.state_dict())
    with joined(again):
        loop.train(again)
        assert again.done and (again.own_steps, again.skipped_steps) == (STEPS - SAVED, 0)
    assert loop.rates[made:] == Loop(STEPS).rates[SAVED:]


@pytest.mark.parametrize("settings", [{}, {"clock": "own"}, {"budget_tokens": 1000}])
def test_a_learner_without_the_checkpoint_begins_at_its_step(start, settings):
    start(**settings)
    with (
        joined(Loop(SAVED).learner("0", start_step=SAVED)) as first,
        joined((loop := Loop()).learner("1")) as second,
    ):
        assert first.steps == second.steps == loop.scheduler.last_epoch == SAVED


def test_a_run_from_scratch_does_not_discard_a_checkpoint(start):
    start()
    with joined(Loop().learner("1")), pytest.raises(ConnectionError, match="join first"):
        Loop(SAVED).learner("0", start_step=SAVED).join()


def test_a_restored_scheduler_without_its_step_is_warned_of(start):
    running = start()
    with joined(Loop(SAVED).learner("0")):
        until(lambda: "start_step=N" in str(running.events("warning")))


@pytest.mark.parametrize("step", [-1, 2.5, "3", None])
def test_a_wrong_step_is_refused(step):
    with pytest.raises(ValueError, match="start_step is"):
        Loop().learner("0", start_step=step)
