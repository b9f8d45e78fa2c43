"""One rule says which weights are hidden matrices, for `muon`, the tasks and the merge."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from dd_lightning.algorithm import MuonWithAdamW, head_names, muon
from dd_lightning.algorithm.structure import matrix_shape

pytestmark = pytest.mark.unit
IN_BLOCK = ["blocks.0.experts", "blocks.0.conv.weight", "blocks.0.mix.weight"]


def network():
    block, model = nn.Module(), nn.Module()
    block.experts, block.A_log = nn.Parameter(torch.randn(2, 4, 4)), nn.Parameter(torch.ones(4, 2))
    block.conv, block.mix = nn.Conv2d(4, 4, 3), nn.Linear(4, 4)
    model.positions = nn.Parameter(torch.randn(9, 4))
    model.stem, model.blocks = nn.Conv2d(3, 4, 3), nn.ModuleList([block])
    model.projector, model.fc = nn.Linear(4, 6), nn.Linear(6, 10)
    return model


def taken_by_muon(model):
    taken = set(muon(model).param_groups[0]["params"])
    return [name for name, one in model.named_parameters() if one in taken]


def test_muon_takes_experts_and_kernels_but_no_stem_table_or_head():
    assert taken_by_muon(network()) == [*IN_BLOCK, "projector.weight"]


def test_muon_needs_no_blocks():
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.Linear(4, 4), nn.Linear(4, 2))
    assert taken_by_muon(model) == ["0.weight", "1.weight"]


def test_a_head_may_be_assigned_before_its_body():
    model = nn.Module()
    model.head = nn.Linear(8, 3)
    model.body = nn.Sequential(nn.Linear(5, 8), nn.Linear(8, 8))
    assert head_names(model) == {"head.weight"}
    assert head_names(nn.Sequential(nn.Linear(8, 3), nn.Linear(3, 8))) == {"1.weight"}


def test_parts_of_a_tensor_are_what_it_is():
    assert matrix_shape("experts.up[3:4,0:5]", (1, 5, 7)) == (1, 5, 7)
    assert matrix_shape("conv.weight[0:2]", (2, 4, 3, 3)) == (1, 2, 36)
    assert matrix_shape("mixer.A_log[0:2]", (2, 16)) is None


@pytest.mark.parametrize(
    "names",
    [["positions", "blocks.0.A_log", "blocks.0.mix.weight", "projector.weight"], IN_BLOCK],
    ids=["muon of 0.2", "tasks of 0.2"],
)
def test_a_stored_optimizer_keeps_its_groups(names):
    def step(model, optimizer):
        model.zero_grad()
        sum(one.sin().sum() for one in model.parameters()).backward()
        optimizer.step()

    model = network()
    rest = [one for name, one in model.named_parameters() if name not in names]
    others = [
        {"params": [one for one in rest if one.ndim >= 2]},
        {"params": [one for one in rest if one.ndim < 2], "weight_decay": 0.0},
    ]
    before = MuonWithAdamW(map(model.get_parameter, names), others)
    step(model, before)
    other = copy.deepcopy(model)
    resumed = muon(other)
    resumed.load_state_dict(copy.deepcopy(before.state_dict()))
    step(model, before)
    step(other, resumed)
    torch.testing.assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)
