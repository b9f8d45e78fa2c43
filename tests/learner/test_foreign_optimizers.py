"""Containers, replayed steps, weights that lie elsewhere, and states that cannot be donated."""

import inspect
from unittest import mock

import pytest
import torch
from torch import nn

from dd_lightning.errors import SettingError
from dd_lightning.learner import checkpoints, inner_state
from dd_lightning.learner.checks.steps import MOST_REPLAYED
from dd_lightning.learner.errors import CannotTakePart
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.transfers import StateCopies
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.messages import DonateState, StateFailed
from tests.memory_syncer import memory_syncers
from tests.support import loops

pytestmark = pytest.mark.unit


@pytest.fixture
def running(monkeypatch, request):
    monkeypatch.setenv("DD_SYNCER", loops.ADDRESS)
    monkeypatch.setenv("DD_LEARNER", f"foreign{id(request.node)}")
    with memory_syncers(monkeypatch) as start:
        yield start(SyncerConfig.load({"learners": 1}))


def backward(model):
    model(torch.ones(2, 3))["loss"].backward()


class Container(torch.optim.Optimizer):
    def __init__(self, model):
        super().__init__(model.parameters(), {})
        self.members = [torch.optim.AdamW([one]) for one in model.parameters()]

    def __iter__(self):
        return iter(self.members)

    def step(self):
        for one in self:
            one.step()


def test_a_container_counts_as_its_members_also_with_a_long_accumulation(running):
    container = Container(model := loops.Net())
    with Learner(model, container) as learner:
        for batch in range(1, 41):
            for layer in model.layers[::2]:  # a forward pass that normalizes weights is no replay
                layer.weight.data /= layer.weight.data.norm()
            backward(model)
            if batch % 20 == 0:
                container.step()
            learner.step(2)
        assert learner.session.syncers[0].join.uses_adam
        assert len(learner._inner.entries()) == 3 * len(container.members)
    assert learner.steps == 2


@pytest.mark.parametrize("warm_up", [0, 3])
def test_steps_that_call_no_hook_are_refused(running, warm_up):
    optimizer = torch.optim.SGD((model := loops.Net()).parameters())
    replay = torch.no_grad()(inspect.unwrap(torch.optim.SGD.step))
    with pytest.raises(RuntimeError, match="CUDA graph"), Learner(model, optimizer) as learner:
        for step in range(warm_up + MOST_REPLAYED + 1):
            backward(model)
            optimizer.step() if step < warm_up else replay(optimizer)
            learner.step(2)


@pytest.mark.parametrize("loop", ["plain", "trainer"])
def test_an_optimizer_of_a_flat_copy_is_refused_before_the_join(running, monkeypatch, loop):
    flat = loops.optimizer_of(nn.ParameterList([torch.zeros(31)]))
    monkeypatch.setattr(loops, "optimizer_of", lambda model: flat)
    with pytest.raises(SettingError, match="outside the model"):
        loops.LOOPS[loop](loops.Net(), loops.Rows(0), 4)
    assert not running.events("join")


def test_a_model_without_elements_is_refused_and_one_with_a_few_is_merged(running):
    model = nn.ParameterList([torch.zeros(0), torch.zeros(0, 4), torch.zeros(4, 0)])
    with pytest.raises(CannotTakePart, match="no elements"):
        Learner(model, torch.optim.AdamW(model.parameters())).join()
    optimizer = torch.optim.AdamW(model.append(torch.ones(1)).parameters())
    with Learner(model, optimizer, max_steps=4) as learner:
        while not learner.done:
            model[-1].sum().backward()
            optimizer.step()
            learner.step()
    assert running.parameters()["3"] < 1


@pytest.mark.parametrize(
    "state",
    [[], {"sum": torch.ones(1, 1).to_sparse()}, {"sum": torch.ones(1, 1)}],
    ids=["no mapping", "not dense", "no memory"],
)
def test_a_failed_donation_is_reported_and_the_donor_goes_on(monkeypatch, state):
    optimizer = torch.optim.SGD((model := nn.Linear(1, 1)).parameters())
    optimizer.state[model.weight] = state
    monkeypatch.setattr(inner_state, "raw_bytes", mock.Mock(side_effect=MemoryError))
    syncer, copies = mock.Mock(), StateCopies()
    exchange = inner_state.InnerExchange(inner_state.InnerState(model, [optimizer]), copies, syncer)
    exchange.take(mock.Mock(DonateState, transfer=7), None, 0.0)
    exchange.boundary(1)
    copies.settle()
    (said,) = syncer.say.call_args.args
    assert isinstance(said, StateFailed) and said.transfer == 7


def test_the_metadata_of_shards_is_not_unpickled_by_default(tmp_path):
    (tmp_path / checkpoints.META).touch()
    for given, used in ((None, True), (False, False)):
        assert checkpoints.read_with(lambda _, weights_only: weights_only, tmp_path, given) is used
