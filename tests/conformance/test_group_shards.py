"""State that lies in shards on ranks: an inner optimizer's, given and taken entry by entry, and a
cut's, written by every rank at once; both bit for bit.
"""

from __future__ import annotations

import os
import time
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict, get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.multiprocessing import start_processes

from dd_lightning import muon
from dd_lightning.learner import shards as flat_shards
from dd_lightning.learner.checkpoints import has_every_part, load_in_one
from dd_lightning.learner.cuts import ShardFiles, SplitCheckpoint, put_together
from dd_lightning.learner.group import Group
from dd_lightning.learner.inner_state import GroupInnerState, InnerState, raw_bytes
from dd_lightning.learner.transfers import BackgroundCopy, StateCopies
from dd_lightning.protocol.donations import TransferError
from dd_lightning.transport.addresses import free_pair

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(180)]
WAIT = timedelta(seconds=60)


class NoStop:
    told = False


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))  # 1 row on two ranks


def train(module, optimizer):
    for step in range(3):
        optimizer.zero_grad()
        module(torch.full((2, 3), 1.0 + step)).square().sum().backward()
        optimizer.step()


def learner(kind, group):
    """(module, optimizer) of a rank, without state."""
    module = net()
    if kind == "fsdp2":
        mesh = init_device_mesh("cpu", (group.size,))
        fully_shard(module[0], mesh=mesh)
        fully_shard(module, mesh=mesh)
    elif kind == "fsdp":
        device = torch.device("cpu")
        module = FullyShardedDataParallel(module, use_orig_params=True, device_id=device)
        flat_shards.mark(module, group)
    return module, torch.optim.AdamW(module.parameters(), lr=0.1)


def given(state, group):
    """What rank 0 gets of a copy, which does not change while the optimizer goes on."""
    copies, found = StateCopies(), {}
    if group.leads:
        with group.section(lambda: (0, 0)):
            entries = state.copy_slices(copies)
    else:
        group.follow(lambda order: state.follow(order, copies))
    copies.settle()
    for optimizer in state._optimizers:
        for values in optimizer.state.values():
            values["exp_avg"].add_(1.0)
    if not group.leads:
        group.follow(lambda order: state.follow(order, copies))
        return {}
    with group.section(lambda: (0, 0)):
        for entry in entries:
            found[entry] = bytes(state.whole(entry))
        state.forget()
    return found


def take(state, group, entries):
    """From rank 0 to every rank, after a transfer that came to nothing."""
    if not group.leads:
        group.follow(lambda order: state.follow(order, StateCopies()))
        return
    with group.section(lambda: (0, 0)):
        state.unstage()
        entry, data = next(iter(entries.items()))
        state.stage(entry, bytearray(data))
        with pytest.raises(TransferError, match="not finite"):
            state.stage(entry, bytearray(b"\xff" * len(data)))
        state.unstage()
        for entry, data in entries.items():
            state.stage(entry, bytearray(data))
        assert not any(optimizer.state for optimizer in state._optimizers)  # whole or not at all
        state.commit()


def written_in_slices(group, folder):
    """A copy of every rank's slices, written beside a step that changes them."""
    module, optimizer = learner("fsdp2", group)
    train(module, optimizer)
    states = {
        "state_dict": get_model_state_dict(module),
        "optimizer_states": [get_optimizer_state_dict(module, optimizer)],
        "epoch": 3,
    }
    expected = {name: value.full_tensor() for name, value in states["state_dict"].items()}
    moments = [state["exp_avg"].full_tensor() for state in optimizer.state.values()]
    parts = SplitCheckpoint(states, module, [optimizer])
    assert parts.copied_bytes == 0  # in the training thread
    copies = BackgroundCopy(parts.later).finish()
    train(module, optimizer)
    files = ShardFiles(group, nullcontext)
    files._own = group.another()
    files.write(put_together(parts.tree, copies), folder / "c1.ckpt")
    dist.barrier()
    assert has_every_part(folder / "c1.ckpt")
    read = load_in_one(folder / "c1.ckpt", None)
    assert read["epoch"] == 3
    for name, value in expected.items():
        assert torch.equal(read["state_dict"][name], value)
    (found,) = read["optimizer_states"]
    for number, value in enumerate(moments):
        assert torch.equal(found["state"][number]["exp_avg"], value)
    plain = net()
    again = torch.optim.AdamW(plain.parameters())
    again.load_state_dict(found)
    assert len(again.state) == len(moments)


def muon_steps_as_one_process(group):
    """Though every rank holds a part of each matrix only."""
    plain, (module, _) = net(), learner("fsdp2", group)
    optimizers = muon(plain), muon(module)
    for one, optimizer in zip((plain, module), optimizers, strict=True):
        train(one, optimizer)
    for sharded, whole in zip(module.parameters(), plain.parameters(), strict=True):
        assert torch.equal(sharded.full_tensor(), whole)
    group_state = GroupInnerState(module, [optimizers[1]], group)
    assert group_state.description == InnerState(plain, [optimizers[0]]).description != ""


def rank_0_may_wait_longer_than_ranks_wait_for_each_other():
    """For a syncer, say."""
    group = Group(timedelta(seconds=1), NoStop())
    group._control = group.another()
    if not group.leads:
        assert group.follow(None).numbers == (0, 7)
        return
    with group.section(lambda: (0, 7)):
        until = time.monotonic() + 2
        while time.monotonic() < until:
            group.still_waits()
            time.sleep(0.05)


def rank(number, port, folder):
    torch.set_num_threads(1)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    dist.init_process_group("gloo", rank=number, world_size=2, timeout=WAIT)
    group = Group(WAIT, NoStop())
    plain = net()
    optimizer = torch.optim.AdamW(plain.parameters(), lr=0.1)
    train(plain, optimizer)
    single = InnerState(plain, [optimizer])
    expected = {entry: bytes(raw_bytes(value)) for entry, value in single.entries().items()}
    for kind in ("fsdp2", "fsdp", "ddp"):
        module, optimizer = learner(kind, group)
        state = GroupInnerState(module, [optimizer], group)
        assert state.description == single.description != ""
        assert state.in_shards == (kind != "ddp")
        take(state, group, expected)
        if kind == "fsdp2":
            whole = {p: v["exp_avg_sq"].full_tensor() for p, v in optimizer.state.items()}
            for parameter, (_, own) in zip(module.parameters(), single._optimizers[0].state.items(),
                                           strict=True):  # fmt: skip
                assert torch.equal(whole[parameter], own["exp_avg_sq"])
        found = given(state, group)
        assert found == (expected if number == 0 else {})
        train(module, optimizer)  # it goes on
    muon_steps_as_one_process(group)
    rank_0_may_wait_longer_than_ranks_wait_for_each_other()
    written_in_slices(group, folder)
    dist.destroy_process_group()


def test_state_goes_through_shards_bit_for_bit(tmp_path):
    port = free_pair("127.0.0.1")
    start_processes(rank, (port, tmp_path), 2, start_method="forkserver")
