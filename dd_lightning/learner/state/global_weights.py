"""Puts the global weights that rank 0 holds after training into the module of every rank."""

from __future__ import annotations

from collections.abc import Mapping, Sized
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import SettingError
from dd_lightning.learner.group import Group
from dd_lightning.learner.shards import flat_shard, is_dtensor, reshard
from dd_lightning.protocol.messages import Extra
from dd_lightning.theta import load_theta
from dd_lightning.transport.extra import dtype_of, record_of


def load_shared(module: nn.Module, weights: Mapping[str, Tensor], group: Group | None) -> None:
    """Load rank 0's weights into the module on every rank, each of which must call this. A tensor
    is sent once, between CPUs, and each rank keeps only its shard.

    Raises:
        ValueError: the module does not fit, or its ranks cannot be reached.
    """
    weights = _with_masks_applied(weights, module)
    if group is None:
        _require(weights)
        load_theta(module, weights)
        return
    is_flat = any(flat_shard(parameter) is not None for parameter in module.parameters())
    if is_flat or not dist.is_initialized():
        why = "this learner is in shards of FSDP1" if is_flat else "the process group is destroyed"
        raise SettingError(
            f"load_global: {why}; allowed: whole parameters or FSDP2, while all ranks are there. "
            "`dd-lightning export RUN` reads the global weights of any run."
        )
    reshard(module)
    named = (*module.named_parameters(), *module.named_buffers())
    sharded = {canonical_name(name): tensor for name, tensor in named if is_dtensor(tensor)}
    whole = {}
    records = _records(weights, group)
    _require(records)
    for record in records:
        name = record.name
        shape = record.shape
        dtype = dtype_of(record)
        value = weights[name] if group.leads else torch.empty(shape, dtype=dtype, device="cpu")
        group.broadcast(value)
        if name in sharded:
            _copy_shard(sharded[name], value)
        else:
            whole[name] = value
    load_theta(module, whole)


def _with_masks_applied(weights: Mapping[str, Tensor], module: nn.Module) -> dict[str, Tensor]:
    """Make the pruning of each weight permanent for which the module has no mask."""
    found = dict(weights)
    has = {
        canonical_name(name) for name, _ in (*module.named_parameters(), *module.named_buffers())
    }
    for mask in weights.keys() - has:
        name = mask.removesuffix("_mask")
        if name != mask and name in has:
            pruned = found.pop(f"{name}_orig", found.get(name))
            factors = found.pop(mask)
            if pruned is not None:  # else it is frozen
                found[name] = pruned * factors
    return found


def _require(weights: Sized) -> None:
    if not len(weights):
        raise SettingError(
            "load_global: this learner's weights were replaced before it had finished, and it has "
            "no copy of the global ones. `dd-lightning export RUN` reads those of any run."
        )


def _records(weights: Mapping[str, Tensor], group: Group) -> list[Extra]:
    """Return the names, shapes and dtypes of rank 0's weights, on every rank."""
    own = [record_of(name, "", "", tensor, tensor.shape) for name, tensor in weights.items()]
    data = torch.frombuffer(bytearray(msgspec.msgpack.encode(own)), dtype=torch.uint8)
    length = group.all_gather([len(data)])[0][0]
    if not group.leads:
        data = torch.empty(length, dtype=torch.uint8, device="cpu")
    group.broadcast(data)
    return msgspec.msgpack.decode(data.numpy().tobytes(), type=list[Extra])


@torch.no_grad()
def _copy_shard(tensor: Any, whole: Tensor) -> None:
    from torch.distributed.tensor import distribute_tensor

    mesh = tensor.device_mesh
    placements = tensor.placements
    tensor.copy_(distribute_tensor(whole, mesh, placements, src_data_rank=None))
