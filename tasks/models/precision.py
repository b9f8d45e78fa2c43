"""Mixed precision where autocast does not reach: stacked experts, and what FSDP2 gathers."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

ALIGNMENT = 8  # grouped products of 16 bits need sizes that are multiples of it


def autocast_experts(network: nn.Module) -> None:
    """Make the stacked experts of transformers follow autocast. By themselves they compute in the
    dtype of their weights."""
    for module in network.modules():
        stacks = [
            parameter for parameter in module.parameters(recurse=False) if parameter.ndim == 3
        ]
        is_aligned = all(size % ALIGNMENT == 0 for stack in stacks for size in stack.shape[1:])
        if stacks and is_aligned and hasattr(module, "is_transposed"):
            module.forward = functools.partial(_forward_in_autocast, module)


def _forward_in_autocast(experts: Any, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    device = hidden_states.device.type
    dtype = hidden_states.dtype
    if torch.is_autocast_enabled(device):  # transformers 5.0 does not cast to the weights' dtype
        hidden_states = hidden_states.to(torch.get_autocast_dtype(device))
    return type(experts).forward(_Autocast(experts), hidden_states, *args, **kwargs).to(dtype)


class _Autocast:
    """Stands in for a module during one call, and gives its stacked weights in autocast's dtype."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._module, name)
        is_stack = isinstance(value, Tensor) and value.ndim == 3
        if is_stack and torch.is_autocast_enabled(value.device.type):
            value = value.to(torch.get_autocast_dtype(value.device.type))
            setattr(self, name, value)  # a loop over the experts asks once for each
        return value


def gathering_policy(unit: nn.Module, precision: str) -> Any:
    """Return FSDP2's policy for a unit: under bf16-mixed it gathers bfloat16 and reduces float32.

    A unit stays in float32 if it has BatchNorm, whose statistics are float32, or a scalar such as
    CLIP's temperature, which 16 bits would move in steps of 3 %.
    """
    from torch.distributed.fsdp import MixedPrecisionPolicy

    has_statistics = any(isinstance(module, _BatchNorm) for module in unit.modules())
    has_scalar = any(parameter.numel() == 1 for parameter in unit.parameters(recurse=False))
    if precision != "bf16-mixed" or has_statistics or has_scalar:
        return MixedPrecisionPolicy()
    return MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
