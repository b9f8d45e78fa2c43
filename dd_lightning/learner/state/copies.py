"""Copies of the model that a script keeps beside it: a fixed reference, a teacher or an EMA.

Every learner makes them from the first weights. A fixed reference must stay so, whereas an average
must be of the run's weights. They look alike until training changes one, so a learner that has
taken over trained weights watches them, and gives these weights to each copy that moves.
"""

from __future__ import annotations

import inspect
import itertools
import traceback
import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from dd_lightning.learner.shards import local_part
from dd_lightning.learner.state.sample import copied_sample
from dd_lightning.lightnings import FABRICS, PACKAGES

DEPTH = 4  # of attributes and containers, down to which copies are looked for
MOST_ITEMS = 64  # of a container that are looked into
EVERY = 16  # steps between two looks, after as many first ones; a look waits for the device
OF_TORCH = frozenset(vars(nn.Module()))
FRAMEWORKS = (*PACKAGES, *FABRICS, "torch.", "dd_lightning.", "transformers.", "accelerate.")
MOST_FRAMES = 4  # of a script's functions, whose variables are looked into
# Learners can be threads, and their models are no copies. No tensor is referred to weakly, since
# torch could not swap it then, as `to` does with sharded ones.
_MODELS: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()


class _Copy:
    """Tensors that were equal to the model's, and the place where the script keeps them.

    Args:
        keys: the attributes and items that lead from `holder` to them.
    """

    def __init__(self, holder: Any, keys: Sequence[Any], source: Sequence[Tensor]) -> None:
        is_weak = bool(type(holder).__weakrefoffset__)  # a plain dict or list cannot be held so
        self._holder = weakref.ref(holder) if is_weak else lambda: holder
        self._keys = keys
        self._source = list(source)
        self._trained = [at for at, tensor in enumerate(source) if tensor.requires_grad][-3:]
        own = self._tensors()
        self._ids = list(map(id, own))
        self._are_equal = list(map(_are_equal, own, source))
        self.first = self.samples()

    def _tensors(self) -> list[Tensor]:
        """Return the tensors that are in its place now, if they still fit the model's."""
        thing = self._holder()
        for key in self._keys:
            thing = dict(_contents(thing, is_holder=True)).get(key)
        own = _tensors_of(thing)
        is_a_learners = _is_a_learners(thing)
        return own if _have_same_shapes(own, self._source) and not is_a_learners else []

    def samples(self, tensors: Sequence[Tensor] = ()) -> Tensor:
        """Return some trained values of this copy, or of the model's `tensors`."""
        tensors = tensors or self._tensors()
        found = [copied_sample(tensors[at].detach()).cpu() for at in self._trained if tensors]
        return torch.cat([torch.empty(0, device="cpu"), *found])

    @property
    def has_moved(self) -> bool:
        return not torch.equal(self.samples(), self.first)

    @property
    def is_average(self) -> bool:
        """Whether it has moved as an average does. A snapshot of the model is near that, and
        other tensors in its place are far from its first ones."""
        own = self._tensors()
        if not own:
            return False
        now = self.samples()
        moved = now.dist(self.first)
        left = now.dist(self.samples(self._source))
        is_in_place = self._ids == list(map(id, own))
        return bool(moved < 2 * left if is_in_place else 2 * moved < left)

    def take_weights(self, is_average: bool) -> None:
        """A fixed reference keeps the buffers in which it has differed from the model."""
        parts = zip(self._tensors(), self._source, self._are_equal, strict=False)
        for tensor, source, was_equal in parts:
            if was_equal or is_average:
                _part(tensor).copy_(_part(source))


class Copies:
    """Finds the copies before the global weights are loaded, and keeps the averages up to date."""

    def __init__(self) -> None:
        self._found: list[_Copy] = []
        self._watched: list[_Copy] = []
        self._looks = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()

    def find(
        self,
        model: nn.Module,
        holders: Iterable[Any],
        variables: Iterable[Any],
        shared: Collection[int],
    ) -> None:
        """Look for copies of the model or its parts.

        Args:
            holders: objects of any class, among whose attributes copies may be.
            variables: values that may be copies, or containers or objects of the script with some.
            shared: the ids of the tensors that are exchanged with the run, and so are no copies.
        """
        _MODELS.update({id(part): part for part in model.modules() if _has_any(part, shared)})
        sources = [
            tensors
            for module in model.modules()
            for tensors in _lists_of(module)
            if any(tensor.requires_grad and id(tensor) in shared for tensor in tensors)
        ]
        seen: dict[int, int] = {}  # the least depth at which each object was looked into

        def visit(thing: Any, depth: int, holder: Any, keys: tuple[Any, ...] = ()) -> None:
            if seen.get(id(thing), DEPTH + 1) <= depth:
                return
            seen[id(thing)] = depth
            own = _tensors_of(thing)
            if own and not (_is_a_learners(thing) or any(id(tensor) in shared for tensor in own)):
                source = next((other for other in sources if _is_copy(own, other)), None)
                if source is not None:
                    self._found.append(_Copy(holder, keys, source))
                    seen[id(thing)] = 0
                    return
            for key, inner in _contents(thing, is_holder=not depth):
                visit(inner, depth + 1, holder, (*keys, key))

        for holder in holders:
            visit(holder, 0, holder)
        for value in variables:
            visit(value, 1, value)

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
                if copy.is_average:
                    copy.take_weights(is_average=True)
                self._watched.remove(copy)


def variables_of_script() -> list[Any]:
    """Return the values of the variables in the script's functions that have led to this call."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    packages = (*FRAMEWORKS, "contextlib.")
    own = (at for at in frames if not f"{at.f_globals.get('__name__')}.".startswith(packages))
    nearest = itertools.islice(own, MOST_FRAMES)
    return [value for frame in nearest for value in frame.f_locals.values()]


def _has_any(module: nn.Module, ids: Collection[int]) -> bool:
    return any(id(parameter) in ids for parameter in module.parameters(recurse=False))


def _is_a_learners(thing: Any) -> bool:
    return isinstance(thing, nn.Module) and any(id(part) in _MODELS for part in thing.modules())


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
    are_tensors = all(isinstance(item, Tensor) for _, item in _items_of(thing))
    return [item for _, item in _items_of(thing)] if are_tensors else []


def _items_of(thing: Any) -> Iterable[tuple[Any, Any]]:
    """Return what a container has in memory. A subclass's own methods may read files."""
    if isinstance(thing, dict):
        return dict.items(thing)
    if isinstance(thing, list):
        return enumerate(list.__iter__(thing))
    return enumerate(tuple.__iter__(thing)) if isinstance(thing, tuple) else ()


def _contents(thing: Any, is_holder: bool) -> Iterable[tuple[Any, Any]]:
    if isinstance(thing, dict | list | tuple):
        return list(itertools.islice(_items_of(thing), MOST_ITEMS))
    if isinstance(thing, ModuleType | Optimizer):
        return ()
    attributes = getattr(thing, "__dict__", {})
    if isinstance(thing, nn.Module):
        others = (entry for entry in attributes.items() if entry[0] not in OF_TORCH)
        return [*thing.named_children(), *others]
    is_of_script = not (type(thing).__module__.startswith(FRAMEWORKS) or callable(thing))
    return list(attributes.items()) if is_holder or is_of_script else ()


def _have_same_shapes(ours: Sequence[Tensor], theirs: Sequence[Tensor]) -> bool:
    pairs = zip(ours, theirs, strict=True)
    return len(ours) == len(theirs) and all(_part(a).shape == _part(b).shape for a, b in pairs)


def _is_copy(ours: Sequence[Tensor], theirs: Sequence[Tensor]) -> bool:
    """A copy's buffers may have the statistics of an idle batch, which the model has dropped."""
    return _have_same_shapes(ours, theirs) and all(
        _are_equal(own, its)
        for own, its in zip(ours, theirs, strict=True)
        if isinstance(its, nn.Parameter)
    )


def _are_equal(own: Tensor, source: Tensor) -> bool:
    """A copy may have another dtype or device, and an average of equal weights its rounding."""
    expected = copied_sample(_part(source)).to(own.device, own.real.dtype).float()
    return torch.allclose(copied_sample(_part(own)), expected)
