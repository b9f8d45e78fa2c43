"""Copies beside training, on a device that is pretended: the right values, whoever waits."""

from __future__ import annotations

import gc
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from dd_lightning.learner import ModelValues, StepCounter, TokenCounter
from dd_lightning.learner.transfers import MOST_STAGED, Copies, Packing
from dd_lightning.protocol import AlgorithmConfig, Fragment, LearnerCore, Payload, Pull
from tests.pretended_device import pretend

pytestmark = pytest.mark.unit
NO_BYTES = Payload(codec="none", kind="values", parts=(), num_bytes=0, digest="")


@pytest.fixture
def device(monkeypatch):
    return pretend(monkeypatch, "cpu")


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2).bfloat16())


def placed(module, fragments=1):
    values = ModelValues(module)
    names = [info.name for info in values.infos]
    values.place([names[p::fragments] for p in range(fragments)])
    return values


def test_packed_tensors_keep_their_dtype_and_leave_no_gap_where_they_have_one():
    tensors = {
        "a": torch.rand(3).half(),
        "b": torch.rand(2, 2),
        "c": torch.rand(()),
        "d": torch.rand(0),
    }
    packing = Packing.of(tensors)
    views = packing.views(torch.zeros(packing.num_bytes, dtype=torch.uint8))
    for name, tensor in tensors.items():
        views[name].copy_(tensor)
    assert packing.num_bytes == 8 + 16 + 4  # a float32 begins at a multiple of four
    assert all(torch.equal(views[name], tensor) for name, tensor in tensors.items())
    assert all(views[name].dtype == tensor.dtype for name, tensor in tensors.items())


def test_what_leaves_is_of_the_moment_of_the_boundary_and_waited_for_by_who_reads(device):
    module = net()
    expected = {n: p.detach().clone() for n, p in module.named_parameters()}
    read = placed(module).read(0)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.zero_()  # training goes on
    assert isinstance(read, Copies) and device.waits == []
    assert all(torch.equal(read[name], expected[name]) for name in read)
    assert device.waits == [threading.current_thread().name]  # once, for all


def test_buffers_leave_from_the_second_time_on_unless_they_changed_in_the_first_step(device):
    module = net()
    values = placed(module)
    module[1](torch.rand(5, 4))
    assert "1.running_mean" not in values.read(0)  # it is asked, and nobody waits
    assert "1.running_mean" in values.read(0)
    module = net()
    values = placed(module)
    module[1](torch.rand(5, 4))
    values.after_step()
    values.read(0)
    assert "1.running_mean" in values.read(0)
    assert device.waits == []


def test_fragments_that_come_are_on_the_device_at_their_boundary_and_no_more_than_a_few(device):
    module = net()
    values = placed(module)
    new = [
        {name: torch.full_like(p, float(i)).float() for name, p in module.named_parameters()}
        for i in range(5)
    ]
    staged = [values.staging.add(one) for one in new]
    assert sum(one.is_near for one in staged) == MOST_STAGED
    values.write(0, staged[0])
    assert all(torch.equal(p, torch.zeros_like(p)) for p in module.parameters())
    assert not staged[0].is_near and not staged[MOST_STAGED].is_near
    values.staging.go_on()
    assert staged[MOST_STAGED].is_near
    values.write(0, staged[4])  # before it was brought
    assert all(torch.equal(p, torch.full_like(p, 4.0)) for p in module.parameters())
    assert not staged[3].is_near
    staged[1] = None  # a newer one has come
    gc.collect()
    values.staging.go_on()
    assert staged[3].is_near


def rounds(module, apply):
    """Two rounds of a learner; what it has at the end, and what it has sent."""
    values = placed(module)
    algorithm = AlgorithmConfig(sync_every=4, apply=apply, mix_alpha=0.25)
    core = LearnerCore(values, 1, algorithm, deltas=True, epoch=1)
    generator = torch.Generator().manual_seed(1)
    sent = []
    for number in range(5):
        theta = {n: torch.rand(p.shape, generator=generator) for n, p in module.named_parameters()}
        core.on_fragment(
            Fragment(
                generation=1, fragment=0, version=(1, number), round=(1, number),
                merged_upto=(1, number - 1) if number % 2 else None, payload=NO_BYTES,
            ),
            values.staging.add(theta),
        )  # fmt: skip
        core.boundary(0.0)
        with torch.no_grad():
            for parameter in module.parameters():
                parameter += torch.rand(parameter.shape, generator=generator)
        core.stepped(7)
        pull = {"round": number + 1, "fragment": 0, "base": (1, number), "merged_upto": None}
        core.on_pull(Pull(generation=1, epoch=1, **pull), 0.0)
        sent += [one for one in core.boundary(0.0) if hasattr(one, "values")]
    return module.state_dict(), sent


def test_theta_is_not_copied_back_from_the_device_for_the_next_difference(device, monkeypatch):
    copies, send = [], device.send
    monkeypatch.setattr(device, "send", lambda flat: copies.append(flat.nbytes) or send(flat))
    _, sent = rounds(net().float(), "overwrite")
    assert all(one.anchor is not None for one in sent)
    assert len([size for size in copies if size > 1]) == len(sent)  # 1: has a buffer changed?


def test_where_the_device_is_full_theta_waits_in_host_memory(device, monkeypatch):
    def full(host):
        raise torch.OutOfMemoryError

    monkeypatch.setattr(device, "fetch", full)
    values, new = placed(net()), {"0.bias": torch.rand(4)}
    staged = values.staging.add(new)
    assert not staged.is_near and torch.equal(values.near(staged)["0.bias"], new["0.bias"])


@pytest.mark.parametrize("apply", ["overwrite", "rebase", "mix"])
def test_apply_modes_are_the_same_on_an_accelerator(monkeypatch, apply):
    expected, expected_sent = rounds(net(), apply)
    device = pretend(monkeypatch, "cpu")
    found, sent = rounds(net(), apply)
    assert device.waits == []
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[name], expected[name]) for name in found)
    assert len(sent) == len(expected_sent) > 2
    for one, other in zip(sent, expected_sent, strict=True):
        assert one.header == other.header
        for mine, its in ((one.values, other.values), (one.anchor, other.anchor)):
            assert (mine is None) == (its is None)
            assert mine is None or all(torch.equal(mine[name], its[name]) for name in its)


def test_loss_and_tokens_of_a_device_are_taken_up_a_step_later(device):
    parameter = nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([parameter], lr=1.0)
    counter = StepCounter(TokenCounter(nn.Module(), OnDevice), [optimizer], None, automatic=True)
    taken = []
    for step in range(4):
        counter.saw(step + 1, torch.tensor(float(step)))
        optimizer.step()
        assert counter.has_stepped()
        taken.append(counter.take(wait=step == 3))
        assert counter.is_behind == (step < 3)
    assert taken == [(0, None), (1, 0.0), (2, 1.0), (3 + 4, 3.0)]


def test_the_gradient_scaler_of_a_device_is_not_asked_for_its_scale():
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1, device="meta"))], fused=True)
    scaler = SimpleNamespace(is_enabled=lambda: True, get_scale=pytest.fail)
    counter = StepCounter(TokenCounter(nn.Module(), len), [optimizer], scaler, automatic=True)
    assert not counter.has_stepped()


class OnDevice(torch.Tensor):
    """A count that is not on the CPU."""

    is_cpu = False

    @staticmethod
    def __new__(cls, count):
        return torch.tensor(count).as_subclass(cls)
