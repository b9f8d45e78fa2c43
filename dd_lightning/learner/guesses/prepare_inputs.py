"""`prepare_data="auto"`: whether two copies of a script would prepare the same data."""

from __future__ import annotations

import dis
import hashlib
import inspect
import logging
import os
import sys
from collections.abc import Iterator, Mapping
from pickle import Pickler
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch

from dd_lightning.learner.guesses.code import FRAMEWORKS, is_of_project, methods_of, names_in

# Code that uses one of these names can do something else in each copy of a script.
PER_COPY = {
    *("data_slot", "given_slot", "slot", "identity", "own_path", "log_dir", "default_root_dir"),
    *("loggers", "experiment", "datamodule", "lightning_module", "getpid", "expandvars", "vars"),
}


def inputs_digest(owner: Any, method: str) -> str:
    """Return a digest of a method's code, the command line, and the values that the code names.

    These are attributes of `owner`, globals and environment variables, also in those functions of
    the project that the method calls. The result is "" if the digest could not cover them all.
    """
    inputs = _Inputs(owner, method)
    done = set[tuple[int, str]]()
    try:
        inputs.dump((sys.argv, type(owner).__qualname__))
        # Hashing a function reveals further names and holders, so this repeats until none is new.
        while new := inputs.pairs_besides(done):
            for holder, name in new:
                done.add((id(holder), name))
                inputs.dump((name, _values(holder, name)))
    except Exception:  # a user's object can refuse to be pickled with any error
        return ""
    differs_by_copy = any(name in PER_COPY or "DD_LEARNER" in name for name in inputs.names)
    return "" if differs_by_copy else inputs.digest.hexdigest()


def _values(holder: Any, name: str) -> list[Any]:
    """Return what a name can stand for in the environment, a module, a class or an object."""
    if holder is os.environ:
        return [os.environ.get(name)] if name.isidentifier() else []
    if isinstance(holder, type):
        own = (vars(kind) for kind in holder.__mro__ if not kind.__module__.startswith(FRAMEWORKS))
        found = [namespace[name] for namespace in own if name in namespace]
        return [getattr(member, "fget", getattr(member, "__func__", member)) for member in found]
    values = vars(holder)
    tables = (
        values,
        *(values.get(registry, {}) for registry in ("_modules", "_parameters", "_buffers")),
    )
    name = "_hparams" if name == "hparams" and name not in values else name
    return [table[name] for table in tables if name in table and name != "trainer"]


class _Inputs(Pickler):
    """Hashes values alike in all processes, and collects the names in the code that it meets."""

    def __init__(self, owner: Any, method: str) -> None:
        self.digest = hashlib.sha256()
        super().__init__(SimpleNamespace(write=self.digest.update))
        self.names = {method}
        self.holders = [owner, type(owner), os.environ]  # where the names are looked up
        self._methods = {method for _, method in methods_of(type(owner))}

    def pairs_besides(self, done: set[tuple[int, str]]) -> list[tuple[Any, str]]:
        """Return each holder with each name, unless `done` has its `id` with that name."""
        return [
            (holder, name)
            for holder in self.holders
            for name in sorted(self.names)
            if (id(holder), name) not in done
        ]

    def persistent_id(self, value: Any) -> Any:
        """Return what is hashed in place of a value, or None to pickle the value itself."""
        if value is self.holders[0] or value is os.environ or isinstance(value, logging.Logger):
            return "known"
        if isinstance(value, set | frozenset):  # its order differs between processes
            return sorted(value, key=repr)
        if isinstance(value, ModuleType | type):
            if is_of_project(value) and not any(value is holder for holder in self.holders):
                self.holders.append(value)
                if isinstance(value, type):  # no code names `__init__` or `__call__`
                    return [method for name, method in methods_of(value) if name.startswith("__")]
            return value.__name__
        return None

    def reducer_override(self, value: Any) -> Any:
        """Return the contents to hash as an object's state, which may refer back to the object."""
        if isinstance(value, torch.Tensor):
            return list, (), value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
        if isinstance(value, Mapping):  # which resolves a config's references to the environment
            return list, (), list(value.items())
        if isinstance(value, FunctionType):
            return list, (), self._function(inspect.unwrap(value))
        return NotImplemented

    def _function(self, function: Any) -> Any:
        if not (function in self._methods or is_of_project(function)):
            return function.__module__, function.__qualname__
        code = function.__code__
        space = function.__globals__
        names = list(names_in(code))
        self.names.update(names)
        used = {name: space[name] for name in _globals_in(code) if name in space}
        imported = [sys.modules[name] for name in code.co_names if _is_project_module(name)]
        cells = [cell.cell_contents for cell in function.__closure__ or ()]
        defaults = function.__defaults__, function.__kwdefaults__
        return code.co_code, names, used, imported, cells, defaults


def _is_project_module(name: str) -> bool:
    module = sys.modules.get(name)
    return isinstance(module, ModuleType) and is_of_project(module)


def _globals_in(code: CodeType) -> Iterator[str]:
    yield from (
        instruction.argval
        for instruction in dis.get_instructions(code)
        if "_GLOBAL" in instruction.opname
    )
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _globals_in(constant)
