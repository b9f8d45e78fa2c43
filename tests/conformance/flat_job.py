"""A rank of a group whose module FSDP1 has: `python -m tests.conformance.flat_job RANK STORE`.

One process group for many checks, each against the same module in one piece.
"""

from __future__ import annotations

import functools
import sys
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffload, ShardingStrategy, fully_shard
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.tensor import Shard, distribute_tensor

from dd_lightning.learner.group import Group
from dd_lightning.learner.inner import clip_by_norm
from dd_lightning.learner.values import GroupValues, ModelValues
from dd_lightning.protocol.layout import as_cut
from tests.conformance.live_bytes import LiveBytes

RANKS = 2
IDS = torch.arange(7)
MIB = 2**20


class Net(nn.Module):
    """Tied weights, a frozen bias, buffers, an odd number of elements."""

    def __init__(self, width=5):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(7, 3)
        self.body = nn.Sequential(nn.Linear(3, width), nn.BatchNorm1d(width), nn.Linear(width, 3))
        self.body[0].bias.requires_grad_(False)
        self.head = nn.Linear(3, 7, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, ids):
        return self.head(self.body(self.embed(ids)))


class Never:
    """Nobody is told to stop."""

    told = False


def wrapped(module, units=(nn.Sequential,), **options):
    policy = ModuleWrapPolicy(set(units))
    cpu = torch.device("cpu")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of torch: frozen beside trained, NO_SHARD
        return FSDP(module, auto_wrap_policy=policy, device_id=cpu, **options)


def in_section(group, values, act):
    """Rank 0 acts, the others follow."""
    if not group.leads:
        group.follow(values.follow)
        return
    with group.section(lambda: (0, 0)):
        act()


def in_rows(infos):
    """Names of parts of the parameters, none of which ends where a rank's shard does. Of the
    embedding each row is cut."""
    return [
        f"{info.name}[{row}{rows}]"
        for info in infos
        if info.kind != "buffer"
        for row, size in (
            [(f"{i}:{i + 1},", info.shape[1]) for i in range(info.shape[0])]
            if info.kind == "embedding"
            else [("", info.shape[0])]
        )
        for rows in (f"0:{size - 2}", f"{size - 2}:{size}")
    ] + [info.name for info in infos if info.kind == "buffer"]


def reads_and_writes_as_in_one_piece(group, wrap, cuts=False):
    plain, module = Net(), Net()
    root = wrap(module)
    expected, values = ModelValues(plain), GroupValues(module, group, root)
    assert values.infos == expected.infos  # names, shapes, kinds: the fingerprint
    names = in_rows(values.infos) if cuts else [info.name for info in values.infos]
    fragments = [names[::2], names[1::2]]  # every unit lies in both
    for one in (expected, values):
        one.place(fragments)
    generator = torch.Generator().manual_seed(group.size)

    for passes in ([], [True], [False], [False, True, False]):  # with gradients, or not
        infos = as_cut(values.infos, names)
        new = {info.name: torch.rand(info.shape, generator=generator) for info in infos}

        def swap(new=new):
            for fragment in range(2):
                for name, tensor in values.read_whole(fragment).items():
                    assert torch.equal(tensor, expected.read_whole(fragment)[name]), name
                values.write(fragment, new)

        in_section(group, values, swap)
        expected.write(0, new)
        expected.write(1, new)
        for with_grad in [True, *passes]:  # what a pass leaves whole must not outlive a write
            with torch.set_grad_enabled(with_grad):
                assert torch.equal(root(IDS), plain(IDS))


def reads_and_writes_columns(group, mesh):
    """As tensor parallelism divides some weights, where no rank has whole rows."""
    module, old = nn.Module(), torch.arange(24.0).view(6, 4)
    module.w = nn.Parameter(distribute_tensor(old, mesh, [Shard(1)]))
    values = GroupValues(module, group)
    values.place([["w[0:4]"], ["w[4:5]", "w[5:6,0:1]", "w[5:6,1:4]"]])

    def swap():
        assert torch.equal(values.read(0)["w[0:4]"], old[:4])
        assert torch.equal(values.read(1)["w[5:6,1:4]"], old[5:, 1:])
        last = {"w[5:6,0:1]": -old[5:, :1], "w[5:6,1:4]": -old[5:, 1:]}
        values.write(1, {"w[4:5]": -old[4:5], **last})

    in_section(group, values, swap)
    assert torch.equal(module.w.detach().full_tensor(), torch.cat([old[:4], -old[4:]]))


def writes_two_parts_of_a_parameter_that_is_not_in_row_order(group):
    module = nn.Conv2d(3, 6, 2, bias=False).to(memory_format=torch.channels_last)
    root = wrapped(module, use_orig_params=True)
    values, new = GroupValues(module, group, root), torch.arange(72.0).view(6, 3, 2, 2)
    parts = {"weight[0:4]": new[:4], "weight[4:6]": new[4:]}
    values.place([list(parts)])

    def swap():
        values.write(0, parts)
        assert all(torch.equal(one, parts[name]) for name, one in values.read(0).items())

    with mock.patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as batches:
        in_section(group, values, swap)
    # else a shard might be sent while it is being received
    assert all(len({one.op for one in call.args[0]}) == 1 for call in batches.call_args_list)


def a_fragment_travels_at_once(group, wrap, expected):
    """`expected`: of a read and a write: batches of sends; broadcasts of all, and of buffers."""
    module = Net()
    values = GroupValues(module, group, wrap(module))
    values.place([[info.name for info in values.infos]])
    with (
        mock.patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as batches,
        mock.patch.object(group, "broadcast", wraps=group.broadcast) as broadcasts,
    ):
        in_section(group, values, lambda: values.write(0, values.read_whole(0)))
    buffers = 2 * module.body[1].running_mean.nbytes
    whole = buffers + sum(p.nbytes for p in Net().parameters())
    sizes = [call.args[0].nbytes for call in broadcasts.call_args_list]
    assert (batches.call_count, sizes.count(whole), sizes.count(buffers)) == expected


def clips_as_in_one_piece(group):
    plain, module = Net(), Net()
    root = wrapped(module, use_orig_params=True)
    for one in (plain, root):
        one(IDS).square().sum().backward()
    trained = [p for p in plain.parameters() if p.requires_grad]
    nn.utils.clip_grad_norm_(trained, 0.5)
    clip_by_norm(root, torch.optim.SGD(root.parameters(), lr=1.0), 0.5)
    with FSDP.summon_full_params(root, with_grads=True):
        for ours, its in zip(module.parameters(), plain.parameters(), strict=True):
            if its.requires_grad:
                torch.testing.assert_close(ours.grad, its.grad)
    with pytest.raises(ValueError, match="one optimizer of every trainable"):
        clip_by_norm(root, torch.optim.SGD([module.head.weight], lr=1.0), 0.5)


def holds_no_more_than_a_fragment_in_full(group):
    module = Net(width=200_000)
    root = wrapped(module, use_orig_params=True)  # the body is one unit of 8.8 MB
    values = GroupValues(module, group, root)
    names = [info.name for info in values.infos]
    largest = 4 * 3 * 200_000
    values.place([["body.0.weight"], ["body.2.weight"], names])
    new = {"body.0.weight": torch.ones(200_000, 3)} if group.leads else {}
    before = [*module.parameters(), *module.buffers(), *new.values()]
    with LiveBytes(before) as live:
        in_section(group, values, lambda: values.read(0))
    assert live.peak <= (largest + MIB if group.leads else MIB)
    with LiveBytes(before) as live:
        in_section(group, values, lambda: values.write(0, new))
    assert live.peak <= MIB  # what is merged is there already, and goes on in slices


def refuses_what_cannot_be_read(group):
    with pytest.raises(ValueError, match=r"embed\.weight was flattened into an FSDP unit"):
        module = Net()
        GroupValues(module, group, wrapped(module, (nn.Linear,), use_orig_params=True))
    with pytest.raises(ValueError, match="use_orig_params=False"):
        module = nn.Linear(3, 3)
        GroupValues(module, group, wrapped(module, use_orig_params=False))


def main(rank, store):
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=RANKS)
    group = Group(None, Never())
    flat = functools.partial(wrapped, use_orig_params=True)
    for strategy in ("FULL_SHARD", "SHARD_GRAD_OP", "NO_SHARD"):
        option = {"sharding_strategy": getattr(ShardingStrategy, strategy)}
        reads_and_writes_as_in_one_piece(group, functools.partial(flat, **option))
    mesh = init_device_mesh("cpu", (RANKS,))
    rows = functools.partial(fully_shard, mesh=mesh)
    for wrap, cuts in ((flat, True), (rows, False), (rows, True)):
        reads_and_writes_as_in_one_piece(group, wrap, cuts)
    reads_and_writes_columns(group, mesh)
    writes_two_parts_of_a_parameter_that_is_not_in_row_order(group)
    a_fragment_travels_at_once(group, rows, (2, 0, 1))
    a_fragment_travels_at_once(group, lambda module: module, (0, 1, 0))
    torch.Tensor.pin_memory = torch.Tensor.clone  # which takes a GPU; as it does, another storage
    offloaded = functools.partial(flat, cpu_offload=CPUOffload(offload_params=True))
    reads_and_writes_as_in_one_piece(group, offloaded)
    clips_as_in_one_piece(group)
    holds_no_more_than_a_fragment_in_full(group)
    refuses_what_cannot_be_read(group)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
