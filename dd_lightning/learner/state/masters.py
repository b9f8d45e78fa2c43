"""Makes a merge last where something besides the module keeps the weights.

A mixed-precision optimizer steps on master copies and writes them over the parameters, which would
undo every merge. `MasterCopies` finds such copies and moves them with the parameters.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from dd_lightning.learner.shards import is_encoded, local_part

LOOKS = 12  # first steps after which copies are looked for; Lookahead's equal the weights every 6th
Family = Callable[[Tensor], Any]  # what an optimizer keeps in one place, for a given parameter


class MasterCopies:
    """Tensors in optimizers that equal the module's parameters, but for their precision.

    They are looked for in tables by parameter (`optimizer.state`), in lists and dicts among an
    optimizer's attributes, and among its parameters that are not the module's. Every rank of a
    learner has its own. Torch's optimizers have no copies, and cost nothing here.
    """

    def __init__(self, optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> None:
        self._parameters = list(parameters)
        self._own = {id(parameter) for parameter in parameters}
        self._optimizers = [
            optimizer for optimizer in _nested(optimizers) if self._may_have_copies(optimizer)
        ]
        self._found: dict[tuple[int, str, Any], Family] = {}
        self._looks = 0
        self.look()

    def _may_have_copies(self, optimizer: Optimizer) -> bool:
        is_torchs = type(optimizer).__module__.startswith("torch.optim.")
        return not is_torchs or any(
            id(parameter) not in self._own for parameter in _stepped(optimizer)
        )

    @torch.no_grad()
    def look(self) -> None:
        """Search the optimizers for master weights. Only the first few calls do anything."""
        self._looks += 1
        if self._looks > LOOKS + 1:  # the first look is before any step
            return
        for optimizer in self._optimizers:
            for (attribute, key), family in self._families(optimizer):
                place = (id(optimizer), attribute, key)
                if place not in self._found and self._are_copies(family):
                    self._found[place] = family

    @contextlib.contextmanager
    def moving(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Apply changes made to these parameters inside the `with` block to the optimizer's master
        weights too, at their full precision."""
        pairs = {
            copy.data_ptr(): (copy, own)
            for parameter in (parameters if self._found else ())
            for family in self._found.values()
            for copy, own in _pair(family, parameter)
        }
        for copy, own in pairs.values():
            copy.sub_(own.to(copy.device))
        yield
        for copy, own in pairs.values():
            copy.add_(own.to(copy.device))

    def _families(self, optimizer: Optimizer) -> Iterator[tuple[tuple[str, Any], Family]]:
        """Yield each place where the optimizer may keep copies, with its lookup by parameter."""
        for attribute, value in vars(optimizer).items():
            if isinstance(value, Mapping) and any(id(key) in self._own for key in value):
                entries = [item for item in value.values() if isinstance(item, Mapping)]
                for key in {None, *(key for entry in entries for key in entry)}:
                    yield (attribute, key), functools.partial(_in_table, optimizer, attribute, key)
            elif others := [tensor for tensor in _tensors_in(value) if id(tensor) not in self._own]:
                held = [
                    parameter for parameter in _stepped(optimizer) if id(parameter) in self._own
                ]
                for order, parameters in enumerate((held, self._parameters)):
                    yield (attribute, order), _by_shape(others, parameters)

    def _are_copies(self, family: Family) -> bool:
        is_telling = False  # state that is still zero equals a bias that is
        for parameter in self._parameters:
            for copy, own in _pair(family, parameter):
                # 16-bit parameters may be rounded at random
                slack = torch.finfo(own.dtype).eps if own.element_size() < 4 else 0.0
                rounded = copy.to(own.device, own.dtype)
                if not torch.allclose(rounded, own, rtol=slack, atol=0.0):
                    return False
                is_telling = is_telling or bool(own.any())
        return is_telling


def _nested(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """Return the optimizers and the optimizers that they wrap, each once."""
    found = {id(optimizer): optimizer for optimizer in optimizers}
    for outer in list(found.values()):
        found |= {
            id(attribute): attribute
            for attribute in vars(outer).values()
            if isinstance(attribute, Optimizer)
        }
    return list(found.values())


def _stepped(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _in_table(optimizer: Optimizer, attribute: str, key: Any, parameter: Tensor) -> Any:
    entry = getattr(optimizer, attribute).get(parameter)
    if key is None:
        return entry
    return entry.get(key) if isinstance(entry, Mapping) else None


def _tensors_in(value: Any, depth: int = 3) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        if not torch.nn.parameter.is_lazy(value):
            yield value
    elif depth and isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item, depth - 1)


def _by_shape(copies: Sequence[Tensor], parameters: Sequence[Tensor]) -> Family:
    """Pair the n-th copy of each shape with the n-th trained parameter of that shape."""
    left: dict[torch.Size, list[Tensor]] = {}
    for copy in reversed(copies):
        left.setdefault(copy.shape, []).append(copy)
    found = {
        id(parameter): left[parameter.shape].pop()
        for parameter in parameters
        if parameter.requires_grad and left.get(parameter.shape)
    }
    return lambda parameter: found.get(id(parameter))


def _pair(family: Family, parameter: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the local shards of a parameter's master copy and of the parameter, if it has a
    copy."""
    copy = family(parameter)
    if not isinstance(copy, Tensor) or is_encoded(copy) or is_encoded(parameter):
        return
    if copy.is_floating_point() and parameter.is_floating_point():
        copy = local_part(copy)
        own = local_part(parameter)
        if copy.shape == own.shape and copy.data_ptr() != own.data_ptr():
            yield copy, own
