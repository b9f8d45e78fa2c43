"""Finds a script's own functions, and the names that they use, without running them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

from dd_lightning.lightnings import FABRICS, PACKAGES, is_installed

FRAMEWORKS = (*PACKAGES, *FABRICS, "torch.", "dd_lightning.", "builtins")


def home_of(thing: Any) -> str:
    """Return the name of the module of a class or function, also if `python -m` has started it."""
    if thing.__module__ != "__main__":
        return thing.__module__ or ""
    names = getattr(thing, "__globals__", vars(sys.modules["__main__"]))
    return str(getattr(names.get("__spec__"), "name", "__main__"))


def is_of_project(thing: Any) -> bool:
    """Return whether a module, class or function is the user's own, and no library's."""
    name = thing.__name__ if isinstance(thing, ModuleType) else thing.__module__ or ""
    if name == "__main__":
        return True
    file = getattr(sys.modules.get(name), "__file__", None)
    return bool(file and not is_installed(file) and not f"{name}.".startswith(FRAMEWORKS))


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the attributes, globals and strings that the code and its inner functions name."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
        elif isinstance(constant, str):
            yield constant


def methods_of(kind: type) -> Iterator[tuple[str, FunctionType]]:
    """Yield the methods and properties of a class and its bases, except those of frameworks."""
    for base in kind.__mro__:
        if base.__module__.startswith(FRAMEWORKS):
            continue
        for name, member in vars(base).items():
            if isinstance(member, property | staticmethod | classmethod | FunctionType):
                wrapped: Any = member.fget if isinstance(member, property) else member
                function = inspect.unwrap(wrapped)
                is_python = isinstance(function, FunctionType)
                if is_python and not home_of(function).startswith("dd_lightning."):
                    yield name, function


def functions_of(owner: Any) -> list[FunctionType]:
    """Return an object's methods, and the project's functions that they can call by name."""
    found = [function for _, function in _hooks_of(owner)]
    for function in found:  # it grows meanwhile
        for name in names_in(function.__code__):
            helper = function.__globals__.get(name)
            if isinstance(helper, FunctionType) and is_of_project(helper) and helper not in found:
                found.append(helper)
    return found


def names_used(owner: Any, hooks: Collection[str]) -> set[str]:
    """Return the names in these methods of an object, and in the methods that they call."""
    methods = _hooks_of(owner)
    found = set(hooks)
    count = 0
    while count < len(found):
        count = len(found)
        found.update(*(names_in(method.__code__) for name, method in methods if name in found))
    return found


def _hooks_of(owner: Any) -> list[tuple[str, FunctionType]]:
    attributes = getattr(owner, "__dict__", {})  # where a `LambdaCallback` has its hooks
    given = [(name, value) for name, value in attributes.items() if type(value) is FunctionType]
    return [*methods_of(type(owner)), *given]
