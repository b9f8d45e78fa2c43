"""An optimizer that is reset begins anew, and one that the learner does not know is an error."""

from __future__ import annotations

import copy

import pytest
import torch

from dd_lightning.learner.learner import Learner
from dd_lightning.learner.optimizers import reset_state
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS, Net
from tests.trainers import assert_equal, values

pytestmark = pytest.mark.unit
IN_PLACE = {
    "AdamW": {"amsgrad": True},
    "SGD": {"momentum": 0.9},
    "Adagrad": {"initial_accumulator_value": 0.1},
    "RMSprop": {"centered": True},
    "Adafactor": {},
}


def step(model, optimizer, x=1.0):
    model.zero_grad()
    model(torch.full((2, 3), x))["loss"].backward()
    optimizer.step()


@pytest.mark.parametrize("name", [*IN_PLACE, "NAdam", "Rprop"])
def test_a_reset_optimizer_steps_like_a_new_one(name):
    def make(model):
        return getattr(torch.optim, name)(model.parameters(), **IN_PLACE.get(name, {}))

    used, new = Net(), Net()
    spoilt, fresh = make(used), make(new)
    step(used, spoilt, float("nan"))
    used.load_state_dict(copy.deepcopy(new.state_dict()))
    reset_state(spoilt)
    assert bool(spoilt.state) == (name in IN_PLACE)  # a sharded checkpoint needs its entries
    for _ in range(3):
        step(used, spoilt), step(new, fresh)
    assert_equal(values(used), values(new))


@pytest.mark.parametrize("steps", [10, 1000])
def test_an_optimizer_that_was_not_handed_over_is_an_error(monkeypatch, steps):
    model = Net()
    first, second = torch.optim.SGD(model.parameters()), torch.optim.Adam(model.parameters())
    with memory_syncers(monkeypatch) as start:
        start(SyncerConfig.load({"algorithm": {"preset": "diloco"}, "learners": 1}))
        named = pytest.raises(RuntimeError, match=r"optimizer \(Adam\).*learner\.use")
        with named, Learner(model, first, syncer=ADDRESS, learner=f"replaced{steps}") as learner:
            for made in range(steps):
                step(model, first if made < 3 else second)
                learner.step()
    assert made < 100
