"""What is applied to a network block by block: activation checkpointing, `torch.compile`, FSDP2.

All three work in place and keep the parameters' names, so learners with and without them can take
part in one run.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils.checkpoint import checkpoint

from dd_lightning.algorithm.structure import blocks_of

from .precision import gathering_policy

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def checkpoint_activations(network: nn.Module) -> None:
    """Keep only each block's input, and compute its activations again in the backward pass."""
    for block in blocks_of(network) or [network]:
        block.forward = functools.partial(checkpoint, block.forward, use_reentrant=False)


def compile_blocks(network: nn.Module) -> None:
    """Compile each block. Equal blocks share their code, so the depth adds no compile time.

    Call this before `checkpoint_activations`. In the other order, the compiler silently leaves
    transformers' layers uncompiled.
    """
    for block in blocks_of(network) or [network]:
        block.forward = torch.compile(block.forward)


@contextmanager
def parameters_on_meta() -> Iterator[None]:
    """Put the parameters that this thread makes in the `with` block on the meta device.

    Unlike under `torch.device("meta")`, constructors can still compute with tensors, as some of
    torchvision's and timm's do.
    """
    thread = threading.get_ident()

    def to_meta(module: nn.Module, name: str, value: nn.Parameter) -> nn.Parameter | None:
        if value.is_meta or threading.get_ident() != thread:  # a tied one stays the same object
            return None
        return nn.Parameter(value.to("meta"), value.requires_grad)

    with register_module_parameter_registration_hook(to_meta):  # type: ignore[arg-type]
        yield


@torch.no_grad()
def shard(
    empty: nn.Module,
    whole: nn.Module | None,
    mesh: DeviceMesh,
    device: torch.device,
    precision: str = "32-true",
) -> None:
    """Apply FSDP2 to a network on the meta device, and fill its shards one tensor at a time.

    No accelerator ever holds the whole network. All ranks of `mesh` must call this.

    Args:
        whole: on rank 0 the same network with its values, in host memory; None on the others.
    """
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, distribute_tensor

    for unit in (*blocks_of(empty), empty):
        fully_shard(unit, mesh=mesh, mp_policy=gathering_policy(unit, precision))
    empty.to_empty(device=device)
    for name, parameter in empty.named_parameters():
        assert isinstance(parameter, DTensor)
        value = torch.empty(parameter.shape, dtype=parameter.dtype, device=device)
        if whole is not None:
            value.copy_(whole.get_parameter(name))
        parameter.copy_(distribute_tensor(value, mesh, parameter.placements, src_data_rank=0))
    for name, buffer in empty.named_buffers():
        if whole is not None:
            buffer.copy_(whole.get_buffer(name))
        dist.broadcast(buffer, group=mesh.get_group(), group_src=0)
