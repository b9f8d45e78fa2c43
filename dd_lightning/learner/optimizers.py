"""What a learner reads and changes in the script's optimizers."""

from __future__ import annotations

import functools
import re
import threading
import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from dd_lightning.algorithm import MuonWithAdamW
from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.shards import is_dtensor, is_encoded, local_part

# entries that Adam, SGD, Muon, RMSprop, Adagrad, Adafactor and their relatives begin at zero
BEGIN_AT_ZERO = frozenset(
    {"step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer", "sum"}
    | {"square_avg", "grad_avg", "acc_delta", "row_var", "col_var", "variance"}
)
BY_METRIC = "_dd_rate_by_metric"  # marks an optimizer whose rates a newcomer cannot compute
_last = threading.local()  # `optimizer`: a weak reference to the last one that stepped


def members_of(given: Any) -> list[Any]:
    """Return the optimizers or schedulers in a list, or in a container such as torchtitan's.

    An optimizer with learning rates of its own is no container, since schedulers act on it.
    """
    if given is None:
        return []
    if not hasattr(type(given), "__iter__") or isinstance(given, str | Mapping | Tensor):
        return [given]
    if any("lr" in group for group in getattr(given, "param_groups", ())):
        return [given]
    return [member for item in given for member in members_of(item)]


def mark_plateaus(schedulers: Iterable[Any]) -> None:
    """Let the rates that only `ReduceLROnPlateau` sets travel with their optimizer's state."""
    bare = [getattr(scheduler, "scheduler", scheduler) for scheduler in schedulers]  # accelerate's
    others = [getattr(own, "optimizer", None) for own in bare if not _is_plateau(own)]
    for scheduler in filter(_is_plateau, bare):
        vars(scheduler.optimizer)[BY_METRIC] = scheduler.optimizer not in others


def _is_plateau(scheduler: Any) -> bool:
    return isinstance(scheduler, ReduceLROnPlateau)


def parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the `id` of each tensor that an optimizer trains."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def share_muon(
    module: nn.Module, optimizers: Iterable[Optimizer], local_tensors: str | None
) -> list[RemovableHandle]:
    """Divide Muon's work among the ranks of a learner, until the handles are removed.

    The ranks train the same values of all parameters, except those that `local_tensors` names.
    """
    ranks = torch.distributed.group.WORLD
    assert ranks is not None  # the learner has several
    common = [
        parameter
        for name, parameter in module.named_parameters()
        if not (local_tensors and re.search(local_tensors, canonical_name(name)))
    ]
    return [
        optimizer.share_among(ranks, common)
        for optimizer in optimizers
        if isinstance(optimizer, MuonWithAdamW)
    ]


def as_number(rate: Any) -> float | None:
    """Return a learning rate, or None where reading it would wait for an accelerator."""
    return None if rate is None or (isinstance(rate, Tensor) and not rate.is_cpu) else float(rate)


def has_finite_state(optimizer: Optimizer) -> bool:
    """Return whether this rank's part of an optimizer's state has no NaN and no infinite moment.

    Another entry may be infinite on purpose, as a bound or a least value so far is.
    """
    local = getattr(optimizer, "optim", None)  # of ZeroRedundancyOptimizer
    if isinstance(local, Optimizer) and not has_finite_state(local):
        return False
    states = (state for state in optimizer.state.values() if isinstance(state, dict))
    entries = (entry for state in states for entry in state.items())
    tensors = ((name, local_part(value)) for name, value in entries if isinstance(value, Tensor))
    return all(
        tensor.isfinite().all() if name in BEGIN_AT_ZERO else not tensor.isnan().any()
        for name, tensor in tensors
        if type(tensor) is Tensor
    )


@torch.no_grad()
def reset_state(optimizer: Optimizer) -> None:
    """Reset an optimizer's state, such as its moments and step counts.

    If all entries are of known kinds, they are reset in place, because a sharded checkpoint needs
    them to be loadable and a captured CUDA graph keeps reading them. Otherwise the state is
    cleared, and the optimizer creates it again.
    """
    local = getattr(optimizer, "optim", None)
    if isinstance(local, Optimizer):
        reset_state(local)  # ZeroRedundancyOptimizer keeps this rank's state there
    entries = [(state, name) for state in optimizer.state.values() for name in _names(state)]
    if all(name in BEGIN_AT_ZERO and _is_plain(state[name]) for state, name in entries):
        for state, name in entries:
            first = optimizer.defaults.get("initial_accumulator_value", 0) if name == "sum" else 0
            state[name] = state[name].fill_(first) if isinstance(state[name], Tensor) else first
        return
    is_sharded = any(isinstance(key, Tensor) and is_dtensor(key) for key in optimizer.state)
    optimizer.state.clear()
    if is_sharded:  # torch makes a missing state for a checkpoint only if there are no gradients
        optimizer.zero_grad()


def _names(state: Any) -> Iterable[str]:
    return state if isinstance(state, dict) else [""]


def _is_plain(value: Any) -> bool:
    return type(value) in (int, float, Tensor) or (is_dtensor(value) and not is_encoded(value))


def take_last_stepped(module: nn.Module) -> Optimizer | None:
    """Return the optimizer that has last trained the module in this thread since the last call."""
    _watch_all_optimizers()
    reference = getattr(_last, "optimizer", None)
    _last.optimizer = None
    optimizer: Optimizer | None = reference and reference()
    if optimizer is None or parameter_ids(optimizer).isdisjoint(map(id, module.parameters())):
        return None
    return optimizer


@functools.cache
def _watch_all_optimizers() -> None:
    def note(optimizer: Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            _last.optimizer = weakref.ref(optimizer)

    register_optimizer_step_post_hook(note)


def copy_of(value: Any) -> Any:
    """Return a parameter group's value. A tensor is cloned, since schedulers change it in place."""
    return value.clone() if isinstance(value, Tensor) else value


def set_option(group: dict[str, Any], name: str, value: Any) -> None:
    """Set a value of a parameter group, such as `lr`.

    A tensor is filled in place, because a captured CUDA graph may read it.
    """
    if isinstance(group[name], Tensor):
        group[name].fill_(value.squeeze() if isinstance(value, Tensor) else value)
    else:
        group[name] = value
