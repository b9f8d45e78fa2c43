"""Observes whether a task's hook copies the module's weights, as for an EMA or a teacher."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

SOURCES = {"clone": 0, "__deepcopy__": 0, "copy_": 1}  # which argument each operation copies


class WatchCopies(TorchFunctionMode):
    """After its `with` block, `has_copied` says whether a trained parameter was copied in it."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.has_copied = False
        trained = (weight for weight in module.parameters() if weight.requires_grad)
        self._addresses = {weight.data_ptr() for weight in trained if not is_lazy(weight)}

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        place = SOURCES.get(getattr(func, "__name__", ""))
        if place is not None and place < len(args):
            source = args[place]
            if isinstance(source, Tensor) and source.layout == torch.strided:
                self.has_copied |= source.data_ptr() in self._addresses
        return func(*args, **kwargs or {})
