"""What a learner keeps between steps never hides what a script has done to its module."""

from __future__ import annotations

import copy
import sys
import weakref

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from dd_lightning.learner.transfers import CPU, Packed
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.learner_core import rebased

pytestmark = pytest.mark.unit
PARTS = ["0.weight[0:2]", "0.weight[2:4]", "0.bias", "1.weight", "1.bias"]


def warm(module, names=PARTS):
    """Return values that have read and written all these tensors before."""
    values = ModelValues(module)
    values.place([names])
    values.write(0, values.read(0))
    return values


def two_layers():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


def set_data(make):
    def change(module):
        for layer in module:
            layer.weight.data = make(layer.weight.data)

    return change


def swap(module):
    torch.utils.swap_tensors(module[1].weight, nn.Parameter(torch.rand(4, 4)))


CHANGES = {
    "data": set_data(torch.rand_like),
    "transposed in the same memory": set_data(torch.t),
    "cast": nn.Module.bfloat16,
    "one layer cast": lambda module: module[1].double(),
    "parameter": lambda module: setattr(module[0], "weight", nn.Parameter(torch.rand(4, 4))),
    "assigned": lambda module: module.load_state_dict(two_layers().state_dict(), assign=True),
    "swapped": swap,
    "pruned": lambda module: prune.l1_unstructured(module[1], "weight", 0.5),
    "frozen": lambda module: module[0].requires_grad_(False),
    "layer": lambda module: module.add_module("1", nn.Linear(4, 4)),
}


def held(module):
    found = {name.removesuffix("_orig"): own.detach() for name, own in module.named_parameters()}
    found["0.weight[0:2]"], found["0.weight[2:4]"] = found.pop("0.weight").split(2)
    return found


@pytest.mark.parametrize("change", CHANGES)
def test_the_next_read_and_write_follow_a_change(change):
    module = two_layers()
    values = warm(module)
    CHANGES[change](module)
    assert values.dtypes(held(module)) == [own.dtype for own in held(module).values()]
    torch.testing.assert_close(dict(values.read(0)), held(module), rtol=0, atol=0)
    merged = {name: torch.rand_like(own) for name, own in held(module).items()}
    values.write(0, Packed.of(dict(sorted(merged.items())), CPU))
    torch.testing.assert_close(held(module), merged, rtol=0, atol=0)
    assert not values.left


@pytest.mark.parametrize("was_used", [False, True])
def test_a_block_that_is_replaced_far_above_its_tensors_is_read_at_once(was_used):
    module = nn.Sequential(nn.Sequential(two_layers()))
    values = ModelValues(module)
    values.place([["0.0.1.weight"]])
    if was_used:
        values.read(0)
    module[0] = nn.Sequential(two_layers())
    assert values.read(0)["0.0.1.weight"].equal(module[0][0][1].weight)


def test_the_parameters_of_a_new_submodule_are_no_master_weights():
    module = two_layers()
    values = warm(module)
    module[1] = copy.deepcopy(module[0])
    values.use_optimizers([torch.optim.SGD(module.parameters())])
    before = module[1].weight.detach().clone()
    values.write(0, {"0.weight[0:2]": torch.rand(2, 4)})
    assert module[1].weight.equal(before)


def test_a_parameter_of_another_shape_in_the_same_memory_has_left():
    module = two_layers()
    values = warm(module)
    module[1].weight.data = module[1].weight.data[:2]
    assert values.read(0)["1.weight"].shape == (4, 4) and values.left.keys() == {"1.weight"}


def test_memory_that_the_module_has_given_up_is_freed():
    module = two_layers()
    values = warm(module)
    storages = [weakref.ref(own.untyped_storage()) for own in module.parameters()]
    module.double()
    values.read(0)
    assert not any(storage() for storage in storages)


def test_a_buffer_that_appears_is_found_and_one_that_is_replaced_costs_no_scan():
    module = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    entries = ModelValues(module).entries
    module[1].running_mean = torch.ones(4)
    entries.refresh()
    assert entries.scans == 1 and entries.find("1.running_mean") is module[1].running_mean
    module[0].register_buffer("count", torch.ones(()))
    entries.refresh()
    assert "0.count" in entries.by_name
    module[1].register_buffer("running_var", torch.ones(4), persistent=False)
    entries.refresh()
    assert "1.running_var" not in entries.by_name


def test_an_exchange_calls_no_python_function_for_each_tensor():
    def calls(tensors):
        module = nn.ParameterList(torch.rand(3) for _ in range(tensors))
        values = warm(module, [str(index) for index in range(tensors)])
        merged = values.read(0)
        events = []
        sys.setprofile(lambda frame, event, _: events.append(event))
        try:
            values.write(0, merged)
            values.dtypes(merged)
            values.read(0)
        finally:
            sys.setprofile(None)
        return events.count("call")

    assert calls(2000) < 1000  # some are the garbage collector's


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_a_rebase_of_all_tensors_at_once_has_the_bits_of_the_formula(dtype):
    own, base = ({name: torch.randn(99).to(dtype) for name in "ab"} for _ in range(2))
    arrived = {name: torch.randn(99) for name in "abc"}
    wide = torch.promote_types(dtype, torch.float32)
    expected = arrived | {n: arrived[n] + (own[n].to(wide) - base[n].to(wide)) for n in own}
    torch.testing.assert_close(rebased(own, base, arrived), expected, rtol=0, atol=0)
