"""What is put around a user's module: other libraries' wrappers, and our hook."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel


class UncopiedHook:
    """A module's hook that does nothing in copies and pickles of the module."""

    def __init__(self, call: Callable[..., None] | None = None) -> None:
        self._call = call

    def __call__(self, *arguments: Any) -> None:
        if self._call is not None:
            self._call(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()


def locals_of_caller(kind: type) -> dict[str, Any]:
    """Return the variables of the nearest running method of a `kind` object; {} if there is none.

    Trainers call their strategies and callbacks without handing themselves over.
    """
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), kind):
        frame = frame.f_back
    return {} if frame is None else dict(frame.f_locals)


def copy_with(original: Any, **attributes: Any) -> Any:
    """Return a shallow copy with other attributes, without calling a subclass's constructor."""
    other = object.__new__(type(original))
    vars(other).update(vars(original) | attributes)
    return other


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside DDP's, `torch.compile`'s and Fabric's wrappers."""
    while True:
        if isinstance(model, DistributedDataParallel | nn.DataParallel):
            model = model.module
        elif inner := [model._modules.get(name) for name in _WRAPPED if name in model._modules]:
            assert inner[0] is not None
            model = inner[0]
        else:
            return model


_WRAPPED = ("_orig_mod", "_original_module")


@contextlib.contextmanager
def overridden(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an object or a module another value of an attribute within a `with` block."""
    attributes = vars(owner)
    before = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        attributes.update(before)  # other threads never find it missing
        if not before:
            attributes.pop(name, None)
