"""Copies of the model that a script keeps beside it: a fixed reference, a teacher or an EMA.

Every learner makes them from the first weights. A fixed reference must stay so, whereas an average
must be of the run's weights. They look alike until training changes one, so a learner that has
taken over trained weights watches them, and gives these weights to each copy that moves.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from dd_lightning.learner.shards import local_part
from dd_lightning.learner.state.sample import copied_sample
from dd_lightning.lightnings import FABRICS, PACKAGES

DEPTH = 4  # of attributes and containers, down to which copies are looked for
MOST_ITEMS = 64  # of a container that are looked into
EVERY = 16  # steps between two looks, after as many first ones; a look waits for the device
OF_TORCH = frozenset(vars(nn.Module()))
FRAMEWORKS = (*PACKAGES, *FABRICS, "torch.", "dd_lightning.", "transformers.", "accelerate.")


class _Copy:
    """Tensors that were equal to the model's. They are not kept alive."""

    def __init__(self, own: Sequence[Tensor], source: Sequence[Tensor]) -> None:
        self._own = [weakref.ref(tensor) for tensor in own]
        self._source = list(source)
        self._trained = [at for at, tensor in enumerate(source) if tensor.requires_grad][-3:]
        self._are_equal = list(map(_are_equal, own, source))
        self.first = self.samples()

    def samples(self) -> list[Tensor]:
        tensors = (self._own[at]() for at in self._trained)
        return [copied_sample(tensor).cpu() for tensor in tensors if tensor is not None]

    @property
    def has_moved(self) -> bool:
        return not all(map(torch.equal, self.samples(), self.first))

    def take_weights(self, is_average: bool) -> None:
        """A fixed reference keeps the buffers in which it has differed from the model."""
        for reference, source, was_equal in zip(
            self._own, self._source, self._are_equal, strict=True
        ):
            tensor = reference() if was_equal or is_average else None
            if tensor is not None and _part(tensor).shape == _part(source).shape:
                _part(tensor).copy_(_part(source))


class Copies:
    """Finds the copies before the global weights are loaded, and keeps the averages up to date."""

    def __init__(self) -> None:
        self._found: list[_Copy] = []
        self._watched: list[_Copy] = []
        self._looks = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()

    def find(self, model: nn.Module, holders: Iterable[Any], shared: Collection[int]) -> None:
        """Look for copies of the model or its parts among the attributes of `holders`.

        Args:
            shared: the ids of the tensors that are exchanged with the run, and so are no copies.
        """
        sources = [
            tensors
            for module in model.modules()
            for tensors in _lists_of(module)
            if any(tensor.requires_grad and id(tensor) in shared for tensor in tensors)
        ]
        seen: dict[int, int] = {}  # the least depth at which each object was looked into

        def visit(thing: Any, depth: int) -> None:
            if seen.get(id(thing), DEPTH + 1) <= depth:
                return
            seen[id(thing)] = depth
            own = _tensors_of(thing)
            if own and not any(id(tensor) in shared for tensor in own):
                source = next((other for other in sources if _is_copy(own, other)), None)
                if source is not None:
                    self._found.append(_Copy(own, source))
                    seen[id(thing)] = 0
                    return
            for inner in _contents(thing, is_holder=not depth):
                visit(inner, depth + 1)

        for holder in holders:
            visit(holder, 0)

    def after_load(self, are_first_weights: bool) -> None:
        """The model has taken over the global weights, at the start or after a rollback."""
        self._watched = [] if are_first_weights else list(self._found)
        self._looks = 0
        for copy in self._found if are_first_weights else ():
            copy.take_weights(is_average=False)
            copy.first = copy.samples()
        self.look()

    def look(self) -> None:
        """Give the model's weights to the watched copies that have moved. Call it after a step."""
        self._looks += 1
        if self._looks <= EVERY or not self._looks % EVERY:
            for copy in [copy for copy in self._watched if copy.has_moved]:
                copy.take_weights(is_average=True)
                self._watched.remove(copy)


def _part(tensor: Tensor) -> Tensor:
    return local_part(tensor.detach())


def _state_of(module: nn.Module) -> list[Tensor]:
    """Return the tensors in the order of a `state_dict`, which may be a collective call."""
    return [
        tensor
        for part in module.modules()
        for tensor in (*part.parameters(recurse=False), *part.buffers(recurse=False))
        if not is_lazy(tensor)
    ]


def _lists_of(module: nn.Module) -> Iterator[Sequence[Tensor]]:
    """Yield the lists of a module's tensors of which scripts keep averages."""
    parameters = [parameter for parameter in module.parameters() if not is_lazy(parameter)]
    yield _state_of(module)
    yield parameters
    yield [parameter for parameter in parameters if parameter.requires_grad]


def _tensors_of(thing: Any) -> list[Tensor]:
    if isinstance(thing, nn.Module):
        return _state_of(thing)
    items = thing.values() if isinstance(thing, Mapping) else thing
    is_listed = isinstance(thing, dict | list | tuple)
    return list(items) if is_listed and all(isinstance(item, Tensor) for item in items) else []


def _contents(thing: Any, is_holder: bool) -> Iterable[Any]:
    if isinstance(thing, dict | list | tuple):
        return itertools.islice(thing.values() if isinstance(thing, dict) else thing, MOST_ITEMS)
    attributes = getattr(thing, "__dict__", {})
    if isinstance(thing, nn.Module):
        others = (value for name, value in attributes.items() if name not in OF_TORCH)
        return [*thing.children(), *others]
    is_of_script = not (type(thing).__module__.startswith(FRAMEWORKS) or callable(thing))
    return attributes.values() if is_holder or is_of_script else ()


def _is_copy(ours: Sequence[Tensor], theirs: Sequence[Tensor]) -> bool:
    """A copy's buffers may have the statistics of an idle batch, which the model has dropped."""
    return len(ours) == len(theirs) and all(
        _part(own).shape == _part(its).shape
        and (not isinstance(its, nn.Parameter) or _are_equal(own, its))
        for own, its in zip(ours, theirs, strict=True)
    )


def _are_equal(own: Tensor, source: Tensor) -> bool:
    """A copy may have another dtype or device, and an average of equal weights its rounding."""
    expected = copied_sample(_part(source)).to(own.device, own.real.dtype).float()
    return torch.allclose(copied_sample(_part(own)), expected)
