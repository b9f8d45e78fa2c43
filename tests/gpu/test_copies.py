"""Copies between a GPU and the host beside training: the right values, whoever waits."""

import gc
import inspect
import textwrap
from unittest import mock

import pytest
import torch
from torch import nn

from dd_lightning.learner import transfers
from dd_lightning.learner.counting import StepCounter, TokenCounter
from dd_lightning.learner.transfers import MOST_STAGED, Accelerator, BackgroundCopy
from dd_lightning.learner.values import ModelValues
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.learner_core import LearnerCore
from dd_lightning.protocol.messages import Fragment, Payload, Pull
from tests.gpu.devices import IS_REAL, contexts, events_are_prompt, no_waits, on_gpu

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
NO_BYTES = Payload(codec="none", kind="values", parts=(), num_bytes=0, digest="")


def net(device="cuda"):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2).bfloat16()).to(device)


def placed(module):
    values = ModelValues(module)
    values.place([[info.name for info in values.infos]])
    return values


def filled(module, number):
    return {name: torch.full(p.shape, float(number)) for name, p in module.named_parameters()}


@on_gpu
def test_what_leaves_is_of_the_moment_of_the_boundary():
    module = net()
    expected = {name: p.detach().cpu() for name, p in module.named_parameters()}
    values = placed(module)
    with no_waits(), torch.no_grad():
        read = values.read(0)
        for parameter in module.parameters():
            parameter.zero_()  # training goes on
    assert all(torch.equal(read[name], expected[name]) for name in expected)


@on_gpu
def test_a_buffer_that_has_changed_leaves_once_the_device_has_told_so():
    module = net()
    values = placed(module)
    module[1](torch.rand(5, 4, device="cuda"))
    with no_waits():
        values.after_step()
    torch.cuda.synchronize()
    assert "1.running_mean" in values.read(0)


@on_gpu
def test_fragments_that_come_are_on_the_device_at_their_boundary_and_no_more_than_a_few():
    module = net()
    values = placed(module)
    staged = [values.staging.add(filled(module, number)) for number in range(5)]
    assert sum(one.is_near for one in staged) == MOST_STAGED
    values.write(0, staged[0])
    assert all(bool((p == 0).all()) for p in module.parameters())
    assert not staged[0].is_near and not staged[MOST_STAGED].is_near
    values.staging.go_on()
    assert staged[MOST_STAGED].is_near
    with no_waits():
        values.write(0, staged[4])  # before it was brought
    assert all(bool((p == 4).all()) for p in module.parameters())
    assert not staged[3].is_near
    staged[1] = None  # a newer one has come
    gc.collect()
    values.staging.go_on()
    assert staged[3].is_near


@on_gpu
def test_where_the_device_is_full_a_fragment_waits_in_host_memory():
    values, new = placed(net()), {"0.bias": torch.rand(4)}
    with mock.patch.object(Accelerator, "fetch", side_effect=torch.OutOfMemoryError):
        staged = values.staging.add(new)
    assert not staged.is_near and torch.equal(values.near(staged)["0.bias"].cpu(), new["0.bias"])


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
                parameter += torch.rand(parameter.shape, generator=generator).to(parameter.device)
        core.stepped(7)
        pull = {"round": number + 1, "fragment": 0, "base": (1, number), "merged_upto": None}
        core.on_pull(Pull(generation=1, epoch=1, **pull), 0.0)
        sent += [one for one in core.boundary(0.0) if hasattr(one, "values")]
    return module, sent


@on_gpu
@pytest.mark.parametrize("apply", ["overwrite", "rebase", "mix"])
def test_apply_modes_are_those_of_the_cpu(apply):
    events_are_prompt()
    (expected, expected_sent), (found, sent) = rounds(net("cpu"), apply), rounds(net(), apply)
    same = {} if IS_REAL else {"rtol": 0, "atol": 0}
    torch.testing.assert_close(found.cpu().state_dict(), expected.state_dict(), **same)
    assert len(sent) == len(expected_sent) > 2
    for one, other in zip(sent, expected_sent, strict=True):
        assert one.header == other.header
        for mine, its in ((one.values, other.values), (one.anchor, other.anchor)):
            torch.testing.assert_close(mine and dict(mine), its, **same)


@on_gpu
def test_global_weights_are_not_copied_back_from_the_device_for_the_next_difference():
    with mock.patch.object(
        Accelerator, "send", autospec=True, side_effect=Accelerator.send
    ) as send:
        _, sent = rounds(net().float(), "overwrite")
    assert all(one.anchor is not None for one in sent)
    assert send.call_count == len(sent)


@on_gpu
def test_loss_and_tokens_of_a_device_are_taken_up_when_they_have_come():
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)
    tokens = TokenCounter(nn.Module(), lambda batch: batch.sum())
    counter = StepCounter(tokens, [optimizer], None, automatic=True)
    taken = []
    for step in range(4):
        batch, loss = torch.tensor([step, 1]).cuda(), torch.tensor(float(step)).cuda()
        optimizer.step()
        with no_waits():
            counter.saw(batch, loss)
            assert counter.has_stepped()
            taken.append(counter.take())
        assert counter.is_behind
    taken.append(counter.take(wait=True))
    assert sum(count for count, _ in taken) == 1 + 2 + 3 + 4
    assert [loss for _, loss in taken if loss is not None][-1] == 3.0


def copied_beside_training():
    torch.cuda.set_device(1)
    copy = BackgroundCopy({"ones": torch.ones(4, device="cuda")})
    with copy._changed:  # the thread is to do it, not `finish`
        assert copy._changed.wait_for(lambda: not copy._left, 60)
    return copy.finish()["ones"].tolist(), contexts()


def test_a_background_copy_opens_no_context_on_the_first_device(gpus):
    gpus.need(2)
    assert gpus.run(copied_beside_training) == ([1.0] * 4, [1])


# --------------------------------------------------------------------- the emulator has teeth


def wrong_copies(owner=None, method=None, line=None):
    """How many of six round trips are wrong, with that line taken out of that method."""
    if owner is not None:
        source = textwrap.dedent(inspect.getsource(getattr(owner, method)))
        assert line in source
        scope = dict(vars(transfers))
        exec("from __future__ import annotations\n" + source.replace(line, "pass"), scope)
        setattr(owner, method, scope[method])
    module = nn.Linear(64, 64).cuda()
    values, wrong = placed(module), 0
    for number in range(1, 7):
        values.write(0, values.staging.add(filled(module, number)))
        copies = values.read(0)
        if number % 2:  # the next step takes whatever memory is free
            _ = [torch.zeros(65 * 64, device="cuda") for _ in range(4)]
        wrong += not bool((copies["weight"] == number).all())
    return wrong


def test_no_copy_is_wrong(gpus):
    assert gpus.run(wrong_copies) == 0


@pytest.mark.skipif(IS_REAL, reason="a real device may be fast enough without the wait")
@pytest.mark.parametrize(
    ("owner", "method", "line"),
    [
        (
            Accelerator,
            "send",
            "self._out.wait_stream(torch.accelerator.current_stream(self.device))",
        ),
        (Accelerator, "send", "flat.record_stream(self._out)"),
        (Accelerator, "use", "stream.wait_event(event)"),
        (transfers.Copies, "wait", "self._event.synchronize()"),
    ],
)
def test_without_any_one_wait_copies_are_wrong(gpus, owner, method, line):
    assert gpus.run(wrong_copies, owner, method, line) > 0
