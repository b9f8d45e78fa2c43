"""Makes a learner's training go wrong, as divergence, faulty memory or a wrong setting would."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from dd_lightning.learner.shards import local_part

HUGE = 10.0  # times all parameters
RATE = 100.0  # times the learning rate
INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by bytes of an element


@torch.no_grad()
def poison(module: nn.Module, values: str, factor: float | None = None) -> None:
    """Corrupt the module's trained parameters in the way that `values` names.

    "nan" makes them NaN, and "huge" multiplies them by `factor`. "bit" sets the top exponent bit of
    one weight.
    """
    trained = [
        local_part(parameter.detach())
        for parameter in module.parameters()
        if parameter.requires_grad
    ]
    if values == "bit":
        largest = max(trained, key=torch.numel)
        weight = largest[(0,) * largest.ndim]  # a view of its first element
        top_exponent_bit = 1 << (8 * weight.itemsize - 2)  # the one below the sign
        weight.view(INTEGERS[weight.itemsize]).bitwise_or_(top_exponent_bit)
        return
    for parameter in trained:
        parameter.mul_(float("nan") if values == "nan" else factor or HUGE)


class Poisoning:
    """A fault of kind `poison` in a LightningModule. It begins at once, and lasts `steps` steps."""

    def __init__(
        self, module: Any, values: str, factor: float | None = None, steps: int | None = None
    ) -> None:
        self._module = module
        self._values = values
        self._factor = factor
        self._left = steps or 1
        self._hooks = []
        self._rates: list[tuple[dict[str, Any], Any]] = []
        if values == "rate":
            for optimizer in module.trainer.optimizers:
                self._hooks.append(optimizer.register_step_pre_hook(self._raise_rates))
                self._hooks.append(optimizer.register_step_post_hook(self._restore_rates))
        self.goes_on()

    def goes_on(self) -> bool:
        """Poison the next step and return True, or return False once the fault has ended."""
        if not self._left:
            for hook in self._hooks:
                hook.remove()
            return False
        self._left -= 1
        if self._values != "rate":
            poison(self._module, self._values, self._factor)
        return True

    def _raise_rates(self, optimizer: Optimizer, *_: Any) -> None:
        self._rates = [(group, group["lr"]) for group in optimizer.param_groups]
        for group, rate in self._rates:
            group["lr"] = rate * (self._factor or RATE)

    def _restore_rates(self, *_: Any) -> None:
        for group, rate in self._rates:
            if group["lr"] == rate * (self._factor or RATE):  # else a warm-up has restored it
                group["lr"] = rate
