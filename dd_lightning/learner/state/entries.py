"""The parameters and persistent buffers of a module by name, while the module changes."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.swa_utils import AveragedModel

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.errors import SettingError
from dd_lightning.learner.shards import is_encoded, is_sharded, place_of

_VALUES = operator.methodcaller("values")


@dataclass(frozen=True, slots=True)
class Entry:
    """Where a module keeps one tensor."""

    table: Any  # the `_parameters` or `_buffers` of its owner
    key: str
    is_parameter: bool
    tensor: Tensor  # what was there at the last scan
    is_pinned: bool = False  # FSDP puts views of it into the table: only `tensor` counts
    path: str = ""  # its owner's key in `Entries.modules`


class Entries:
    """Finds a tensor by its canonical name, also after the module has replaced it.

    A parameter that moves to another name, as under pruning, keeps the name that it had at first.
    A lazy module's tensors are there once they have a shape.

    Attributes:
        by_name: each tensor once.
        tied: further names of tensors, each with its name in `by_name`.
        renamed: those of `tied` that are a tensor's only name by now.
        extra_states: the modules that have `get_extra_state`, by that entry of the `state_dict`.
        lazy: names of tensors that have no shape yet.
        modules: the submodules at the last scan, by their own names.
        scans: how often the module was scanned.
        looks: how often it was scanned, or compared with the last scan.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.by_name: dict[str, Entry] = {}
        self.tied: dict[str, str] = {}
        self.renamed: set[str] = set()
        self.extra_states: dict[str, nn.Module] = {}
        self.lazy: list[str] = []
        self.modules: dict[str, nn.Module] = {}
        self.scans = self.looks = 0
        self._empty: list[Any] = []  # tables that were so at the last scan
        self._tables: list[Any] = []  # the others of parameters and submodules
        self._with_buffers: list[nn.Module] = []
        self._contents: tuple[object, ...] = ()
        self._scan()

    def find(self, name: str) -> Tensor | None:
        """Return the tensor that has this name now."""
        entry = self.by_name.get(name)
        if entry is not None and not entry.is_pinned and entry.key not in entry.table:
            self._scan()
            entry = self.by_name.get(name)
        if entry is None:
            return None
        found: Tensor | None = entry.tensor if entry.is_pinned else entry.table[entry.key]
        return found

    def refresh(self) -> None:
        """Scan the module again if a parameter or submodule is another object by now, or if it has
        other buffers. One that is merely replaced, as many are in each step, needs no scan."""
        self.looks += 1
        if self.lazy or any(self._empty) or self._contents != self._present_contents():
            self._scan()

    def _present_contents(self) -> tuple[object, ...]:
        identities = list(map(id, itertools.chain.from_iterable(map(_VALUES, self._tables))))
        buffers = [
            (key, type(buffer), key in owner._non_persistent_buffers_set)
            for owner in self._with_buffers
            for key, buffer in owner._buffers.items()
        ]
        return identities, buffers

    def _scan(self) -> None:
        self.scans += 1
        self.looks += 1
        before = self.by_name
        self.by_name = {}
        self.tied = {}
        self.extra_states = {}
        self.lazy = []
        self._empty = []
        self._tables = []
        self._with_buffers = []
        present = dict(self._walk())
        moved = {id(entry.tensor): name for name, entry in before.items() if name not in present}
        self.renamed = set()
        first_names: dict[Any, str] = {}
        for name, entry in present.items():
            if name in before and before[name].is_pinned:
                entry = before[name]
            if entry.is_parameter and id(entry.tensor) in moved:
                self.renamed.add(name)
                original_name = moved[id(entry.tensor)]
                self.tied[name] = original_name
                name = original_name
            first = first_names.setdefault(_place(entry), name)
            if first == name:
                self.by_name[name] = entry
            else:
                self.tied[name] = first
        self._contents = self._present_contents()

    def _walk(self) -> Iterator[tuple[str, Entry]]:
        self.modules = dict(self.module.named_modules(remove_duplicate=False))
        for prefix, owner in self.modules.items():
            for members in (owner._parameters, owner._modules):
                (self._tables if members else self._empty).append(members)
            if owner._buffers:
                self._with_buffers.append(owner)
            else:
                self._empty.append(owner._buffers)
            path = f"{prefix}." if prefix else ""
            if type(owner).get_extra_state is not nn.Module.get_extra_state:
                self.extra_states[canonical_name(f"{path}_extra_state")] = owner
            for table in (owner._parameters, owner._buffers):
                for key, tensor in table.items():
                    if tensor is None or key in owner._non_persistent_buffers_set:
                        continue
                    name = canonical_name(path + key)
                    if nn.parameter.is_lazy(tensor):
                        self.lazy.append(name)
                        continue
                    is_pinned = is_sharded(tensor) or hasattr(tensor, "_fsdp_flattened")
                    is_parameter = table is owner._parameters
                    yield name, Entry(table, key, is_parameter, tensor, is_pinned, prefix)


def stepping(given: Any) -> Optimizer:
    """Return the optimizer that takes step hooks, inside wrappers like accelerate's or Opacus'.

    Raises:
        SettingError: there is none, or several.
    """
    found: Optimizer = getattr(given, "optimizer", given)
    while not hasattr(found, "_optimizer_step_post_hooks"):  # `Optimizer.__init__` makes them
        inner = {
            attribute
            for attribute in getattr(found, "__dict__", {}).values()
            if isinstance(attribute, Optimizer)
        }
        if len(inner) != 1:
            raise SettingError(
                f"optimizer is a {type(given).__name__}; allowed: a torch.optim.Optimizer, or a "
                "wrapper of one. Give the optimizers inside it as a list, if they step on the "
                "model's own parameters."
            )
        (found,) = inner
    return found


def stepped_by(optimizers: Iterable[Any], module: nn.Module) -> list[Tensor]:
    """Return the module's parameters that these optimizers train. If the optimizers hold other
    tensors (master weights) or none, every parameter that requires a gradient counts. An
    `AveragedModel`'s parameters never count, although `AdamW(self.parameters())` holds them."""
    held = held_by(optimizers)
    own = list(module.parameters())
    if held and held.keys() <= set(map(id, own)):
        own = [parameter for parameter in own if id(parameter) in held]
    averages = (child for child in module.modules() if isinstance(child, AveragedModel))
    averaged = {id(parameter) for average in averages for parameter in average.parameters()}
    own = [parameter for parameter in own if id(parameter) not in averaged]
    return [
        parameter
        for parameter in own
        if parameter.requires_grad and not nn.parameter.is_lazy(parameter)
    ]


def stepped_outside(optimizers: Iterable[Any], module: nn.Module) -> list[Tensor]:
    """Return the optimizers' tensors that are outside the module and cannot be master weights."""
    held = held_by(optimizers)
    own = {id(parameter): parameter for parameter in module.parameters()}
    if any(parameter.requires_grad and key not in held for key, parameter in own.items()):
        return []
    return [
        parameter for key, parameter in held.items() if key not in own and parameter.requires_grad
    ]


def held_by(optimizers: Iterable[Any]) -> dict[int, Tensor]:
    """Return the tensors of these optimizers' groups, by their `id`."""
    return {
        id(parameter): parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }


def is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor is dense, whole or in shards: not sparse, quantized or wrapped."""
    if is_sharded(tensor):
        return not is_encoded(tensor)
    is_special = tensor.is_quantized or hasattr(tensor, "__tensor_flatten__")
    return tensor.layout == torch.strided and not is_special


def _place(entry: Entry) -> Any:
    """Return a key that is equal for tied names. Buffers can be replaced one by one, so they count
    as tied only if the same module object holds them."""
    if not entry.is_parameter:
        return id(entry.table), entry.key
    is_whole = is_plain(entry.tensor) and not entry.is_pinned
    return place_of(entry.tensor) if is_whole else id(entry.tensor)
