"""Counts what a task's batch costs, for a plan. It needs no weights, no data and no GPU."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode

from .speed import FlopCounter


class BatchCost(NamedTuple):
    """The cost of one batch on one GPU, in bfloat16."""

    tokens: int  # as the task counts them for its budget
    flops: float  # forward and backward, as the logged MFU counts them
    recomputed_flops: float
    activation_bytes: float  # what the forward pass keeps for the backward pass


def count_batch(module: Any, data: Mapping[str, Any]) -> BatchCost:
    """Run the module's `example_pass` on tensors without values. The module is of no use after it.

    These are torch's fake tensors: on the meta device itself, attention would keep all its scores.

    Args:
        data: the settings `task.data`.
    """
    kept: set[torch.UntypedStorage] = set()

    def keep(tensor: Tensor) -> None:
        kept.add(tensor.untyped_storage())

    with FakeTensorMode(allow_non_fake_inputs=True):
        _replace_tensors(module)
        hooks = torch.autograd.graph.saved_tensors_hooks(keep, lambda nothing: nothing)
        with hooks, torch.autocast("cpu", torch.bfloat16), FlopCounter() as counter:
            tokens = module.example_pass(data)
    if counter.failure:
        raise NotImplementedError(counter.failure)
    kept -= {parameter.untyped_storage() for parameter in module.parameters()}
    return BatchCost(
        tokens,
        counter.total + counter.backward,
        counter.total * getattr(module, "recomputations", 0),
        sum(storage.nbytes() for storage in kept),
    )


def _replace_tensors(module: nn.Module) -> None:
    """Replace all parameters and buffers by empty ones, which are fake under `FakeTensorMode`."""
    for layer in module.modules():
        for name, old in [
            *layer.named_parameters(recurse=False),
            *layer.named_buffers(recurse=False),
        ]:
            new = torch.empty(
                old.shape, dtype=torch.bfloat16 if old.is_floating_point() else old.dtype
            )
            is_weight = isinstance(old, nn.Parameter)
            setattr(layer, name, nn.Parameter(new, old.requires_grad) if is_weight else new)
