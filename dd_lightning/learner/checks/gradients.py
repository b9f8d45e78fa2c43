"""Observes the gradients that a rank computes by itself, before a script averages them."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from dd_lightning.learner.checks.guard import guarded
from dd_lightning.learner.shards import is_dtensor, local_part
from dd_lightning.transport.extra import as_real


class OwnGradients:
    """Keeps the norms of the matrices' latest gradients, until it is closed.

    Vectors are left out, because their gradients differ under sequence parallelism.
    """

    def __init__(self, parameters: dict[str, Tensor]) -> None:
        self._norms: dict[str, Tensor | None] = {}
        self._hooks = [
            self._watch(name, parameter)
            for name, parameter in parameters.items()
            if parameter.requires_grad and parameter.dim() > 1
        ]

    def digest(self) -> int:
        """Return a digest of the norms; 0 if none is positive and finite. Waits for the device."""
        norms = [float(norm) for _, norm in sorted(self._norms.items()) if norm is not None]
        telling = tuple(norm for norm in norms if 0 < norm < math.inf)
        return hash(telling) if telling else 0  # all processes hash numbers alike

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _watch(self, name: str, parameter: Any) -> RemovableHandle:
        keep = partial(self._keep, name)
        if is_dtensor(parameter):  # FSDP2 calls no other hook of a shard
            return parameter.register_post_accumulate_grad_hook(lambda leaf: keep(leaf.grad))
        handle = parameter.register_hook(keep)
        hooks = parameter._backward_hooks
        for key in list(hooks)[:-1]:  # the script's hooks may average, so they must come later
            hooks[key] = hooks.pop(key)
        return handle

    def _keep(self, name: str, gradient: Tensor | None) -> None:
        if gradient is not None:
            self._norms[name] = guarded("whether the ranks agree", None, _norm, gradient.detach())


def _norm(gradient: Tensor) -> Tensor:
    values = gradient.coalesce().values() if gradient.is_sparse else local_part(gradient)
    return as_real(values).float().norm()
