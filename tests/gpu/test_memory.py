"""Device and pinned memory stay bounded by a few fragments, or by pieces of a large one."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from dd_lightning.algorithm import muon
from dd_lightning.errors import SettingError
from dd_lightning.learner.process import machine
from dd_lightning.learner.process.machine import gpu_memory_of
from dd_lightning.learner.transfers import MOST_BRIEF, MOST_LEAVING, Accelerator
from dd_lightning.protocol.defaults.automatic import MOST_LOAD
from tests.gpu.devices import events_are_prompt, no_waits, on_gpu
from tests.gpu.learners import Net, fit, syncer
from tests.gpu.test_copies import filled, net, placed
from tests.gpu.test_learners import around_boundaries, assert_same, trained

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
slow = pytest.mark.slow
SMALL_BYTES = 200_000  # samples and numbers that a learner keeps, whatever its size


@on_gpu
def test_copies_that_a_learner_keeps_do_not_stay_in_pinned_memory():
    values = placed(net())
    kept = [values.read(0) for _ in range(3 * MOST_LEAVING)]
    assert sum(copies.is_pinned for copies in kept) == MOST_LEAVING
    kept.insert(0, values.kept(values.own(0)))
    torch.cuda.synchronize()
    values.staging.go_on()
    pinned = [copies.is_pinned and copies["0.bias"].is_pinned() for copies in kept]
    assert all(pinned[-MOST_BRIEF:]), "the newest snapshots are encoded where they arrive"
    assert not any(one.is_pinned or one["0.bias"].is_pinned() for one in kept[:-MOST_BRIEF])


def trained_in_pieces(**options):
    machine.SMALL = 0
    return trained(**options)


@pytest.mark.parametrize(
    ("ranks", "inner", "apply"),
    [
        (1, "auto", "rebase"),
        pytest.param(2, "ddp", "mix", marks=slow),
        pytest.param(2, "fsdp2", "rebase", marks=slow),
    ],
)
def test_fragments_that_move_in_pieces_give_the_same_global_weights(gpus, ranks, inner, apply):
    options = {"algorithm": {"apply": apply}, "inner": inner, "devices": ranks}
    whole = gpus.run_ranks(ranks, trained, **options)
    assert_same(gpus.run_ranks(ranks, trained_in_pieces, **options)[0][0], whole[0][0])


class Wide(Net):
    """24 tensors of just under a power of two bytes, to which torch rounds pinned memory up."""

    ELEMENTS = 65_000

    def __init__(self):
        super().__init__(norm=False)
        self.wide = nn.ParameterList(torch.randn(self.ELEMENTS) for _ in range(24))


def memory_taken(steps, **algorithm):
    """Bytes at the most: of the device, beyond training's own, and pinned."""
    events_are_prompt()
    floors, peaks = [], []

    def watched(_, boundary):
        floors.append(torch.cuda.memory_allocated())
        torch.cuda.reset_peak_memory_stats()
        boundary()
        peaks.append(torch.cuda.max_memory_allocated())

    around_boundaries(watched)
    with syncer(codec="none", **algorithm):
        fit(Wide(), max_steps=steps)
    pinned = torch.cuda.host_memory_stats()["allocated_bytes.peak"]
    return max(peaks) - min(floors), pinned


@pytest.mark.parametrize(
    ("fragments", "apply"),
    [
        (1, "rebase"),
        *(pytest.param(24, a, marks=slow) for a in ("overwrite", "rebase", "mix")),
    ],
)
def test_device_and_pinned_memory_are_within_the_estimate(gpus, fragments, apply):
    """With one fragment, as under algorithm=diloco, that is a twelfth of the model."""
    schedule = {"fragments": fragments, "sync_every": max(2, fragments)}
    device, pinned = gpus.run(memory_taken, 6 + fragments, apply=apply, **schedule)
    parameters = 24 * Wide.ELEMENTS / (MOST_LOAD if fragments > 1 else 1)  # they are all equal
    most_device, most_pinned = gpu_memory_of(parameters, fragments, apply, 8e9)
    print(f"{device / most_device:.2f} and {pinned / most_pinned:.2f} of the estimate")
    assert device <= most_device + SMALL_BYTES and pinned <= most_pinned + SMALL_BYTES


@on_gpu
def test_memory_is_taken_before_the_first_step_and_a_shortage_is_named():
    module, size = nn.ParameterList([torch.zeros(2**16)]).cuda(), 2**18
    before = torch.cuda.memory_allocated()
    values = placed(module)
    assert torch.cuda.memory_allocated() - before == machine.STAGED_FRAGMENTS * size
    pinned = torch.cuda.host_memory_stats()["allocated_bytes.current"]
    assert pinned >= machine.PINNED_FRAGMENTS * size
    values.after_step()
    assert torch.cuda.memory_allocated() == before
    with (
        mock.patch.object(Accelerator, "host_memory", side_effect=RuntimeError("out of memory")),
        pytest.raises(SettingError, match=r"pinned host memory.*out of memory.*fragments"),
    ):
        placed(module)


@on_gpu
@pytest.mark.parametrize("has_landed", [False, True])
def test_a_rebase_finds_its_snapshot_on_the_device(has_landed):
    module = net().float()
    values = placed(module)
    values.near(values.read(0))  # the first rebase
    snapshot = values.read(0)
    if has_landed:  # its merge has taken several rounds
        snapshot.land()
    staged = values.staging.add(filled(module, 1))
    with no_waits(), mock.patch.object(Accelerator, "pinned", side_effect=AssertionError):
        arrived, allocated = values.near(staged), torch.cuda.memory_allocated()
        base = values.near(snapshot)
    assert torch.cuda.memory_allocated() == allocated
    torch.testing.assert_close(dict(base), dict(module.named_parameters()), rtol=0, atol=0)
    values.write(0, arrived)
    del base
    assert torch.cuda.memory_allocated() < allocated


class WithMuon(Net):
    def configure_optimizers(self):
        return muon(self)


def connected_before_the_first_batch():
    """Return the kinds of exchange between GPUs that this rank has made by then."""
    made, by_then = set(), []
    pair, exchange = dist.batch_isend_irecv, dist.all_to_all_single

    def in_pairs(passes):
        if len({one.op for one in passes if one.tensor.is_cuda}) == 2:
            made.add("both ways")
        return pair(passes)

    dist.batch_isend_irecv = in_pairs
    dist.all_to_all_single = lambda *given, **more: made.add("all") or exchange(*given, **more)
    module = WithMuon(norm=False)
    module.net.register_forward_pre_hook(lambda *_: by_then.append(set(made)))
    with syncer():
        fit(module, inner="fsdp2", devices=2, max_steps=2)
    return by_then[0]


@slow
def test_ranks_connect_before_the_first_forward_pass(gpus):
    assert gpus.run_ranks(2, connected_before_the_first_batch) == [{"both ways", "all"}] * 2
