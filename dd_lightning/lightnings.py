"""Lightning has two packages, `lightning.pytorch` and `pytorch_lightning`: which one is used here.

They hold the same code, but a Trainer of one takes no strategy of the other. So the choice is made
once in a process, by what the project has imported. This module imports neither.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from dd_lightning.errors import SettingError

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
FABRICS = ("lightning.fabric", "lightning_fabric")
_chosen = ""


def package_in_use() -> str:
    """The one that is chosen; chooses if nobody has.

    Raises:
        ValueError: the project's modules import both.
    """
    loaded = [name for name in PACKAGES if name in sys.modules]
    return use(
        _chosen or (_of_the_project() if len(loaded) == 2 else "") or [*loaded, *PACKAGES][0]
    )


def is_known() -> bool:
    """Whether a choice would not be a guess: Lightning is imported."""
    return bool(_chosen) or any(name in sys.modules for name in PACKAGES)


def use(package: str) -> str:
    """Choose this one.

    Raises:
        ValueError: the other one is in use.
    """
    global _chosen
    if _chosen and package != _chosen:
        raise SettingError(
            f"a Trainer or strategy of `{package}` meets a learner that was made for `{_chosen}`, "
            f"and the two do not fit together: change `import {package}` to `import {_chosen}`."
        )
    _chosen = package
    return package


def package_of(kind: type) -> str:
    """The package that a class is from; "" for any other class."""
    return next((name for name in PACKAGES if kind.__module__.startswith(f"{name}.")), "")


class UntilKnown:
    """Stands for a class that was imported before Lightning: it is found at its first use."""

    def __init__(self, find: Callable[[], type]) -> None:
        self._find = find

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self._find()(*arguments, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._find(), name)

    def __instancecheck__(self, instance: Any) -> bool:
        return isinstance(instance, self._find())

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[type, ...]:
        """As a base of a user's own class."""
        return (self._find(),)


def _of_the_project() -> str:
    """The one that the project's own modules use; the other may have come with a library."""
    users = {name: file for name in PACKAGES if (file := _project_file_with(name))}
    if len(users) == 2:
        used, given = PACKAGES
        raise SettingError(
            f"{users[given]} imports `{given}` and {users[used]} imports `{used}`, which do not "
            f"fit together: change `import {given}` to `import {used}`."
        )
    return next(iter(users), "")


def _project_file_with(package: str) -> str:
    """The first file of the project, or its notebook, whose globals have something of `package`."""
    top = package.partition(".")[0]
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None) or ("the notebook" if name == "__main__" else "")
        if not file or _is_installed(file) or name.partition(".")[0] == "dd_lightning":
            continue
        for value in list(vars(module).values()):
            home = value.__name__ if isinstance(value, ModuleType) else ""
            home = value.__module__ if isinstance(value, type) else home
            if home.partition(".")[0] == top:
                return file
    return ""


def _is_installed(file: str) -> bool:
    parts = Path(file).parts
    standard = file.startswith(sysconfig.get_path("stdlib"))
    return standard or "site-packages" in parts or "dist-packages" in parts
