"""Refuses optimizers that step on weights which a merge cannot reach.

`MasterCopies` follows copies that have the parameters' shapes. Copies that an optimizer does not
show at all are found by `UndoCheck`, from their effect on the first merges.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parameter import is_lazy

from dd_lightning.errors import SettingError, some_names
from dd_lightning.learner.state.entries import held_by, stepped_outside, stepping

DEEPSPEED = (
    "DeepSpeed cannot be a learner: it steps on copies of the parameters that it keeps to itself, "
    "which would overwrite every merge. Use FSDP2, which shards as its stages 2 and 3 do."
)
ELSEWHERE = (
    "the optimizer ({names}) steps on tensors outside the model that a merge cannot reach, such as "
    "flattened or offloaded copies; allowed: the model's parameters, or master weights of their "
    "shapes. To save memory, use FSDP2 with its CPUOffloadPolicy, or an 8-bit optimizer."
)
OUTSIDE = (
    "the optimizer trains parameters that are not in the model (shapes: {shapes}), so they would "
    "be neither merged nor exported. Make them part of it, as a submodule or in an nn.ModuleList "
    "with it. If each learner is to keep its own, also name them in algorithm.local_tensors."
)


def require_reachable_weights(module: nn.Module, optimizers: Sequence[Any]) -> None:
    """Raise SettingError if the optimizers' next step would escape or overwrite a merge."""
    parts = [
        *module.modules(),
        *(getattr(optimizer, "optimizer", None) for optimizer in optimizers),
    ]
    classes = {base for part in (*parts, *optimizers) for base in type(part).__mro__}
    own = {id(parameter): parameter for parameter in module.parameters()}
    is_partitioned = any(hasattr(parameter, "ds_id") for parameter in own.values())
    if is_partitioned or any(kind.__module__.startswith("deepspeed.runtime.") for kind in classes):
        raise SettingError(DEEPSPEED)
    stepped = held_by(map(stepping, optimizers))
    # A wrapper may step further optimizers, beside the one on which the learner has its hooks.
    is_elsewhere = bool(held_by(optimizers).keys() - stepped.keys() - own.keys())
    if stepped and own and stepped.keys().isdisjoint(own):
        shapes = {parameter.shape for parameter in own.values() if not is_lazy(parameter)}
        is_elsewhere |= shapes.isdisjoint(parameter.shape for parameter in stepped.values())
    if is_elsewhere:
        names = sorted({type(optimizer).__name__ for optimizer in optimizers})
        raise SettingError(ELSEWHERE.format(names=", ".join(names)))
    if outside := stepped_outside(map(stepping, optimizers), module):
        described = (str(list(parameter.shape) or "a scalar") for parameter in outside)
        raise SettingError(OUTSIDE.format(shapes=some_names(described)))
