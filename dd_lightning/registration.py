"""Registers "decoupled_diloco" with the strategies of the Trainer and of Fabric, in both of
Lightning's packages, now or when they are imported.

`import torch` calls `register_strategy` through an entry point in the group "torch.backends"
(`autoload`). Lightning has no such group for strategies, and reads its own ones only after it has
looked for the name. So a project needs no import of ours. Importing Lightning here instead would
take seconds, which a proxy or a command line need not pay.
"""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from dd_lightning.lightnings import FABRICS, PACKAGES, derive_stand_ins, use

NAME = "decoupled_diloco"


@functools.cache
def register_strategy() -> None:
    """Once in a process; the strategy itself is imported when it is first asked for by name."""
    for package in (*PACKAGES, *FABRICS):
        when_imported(f"{package}.strategies", functools.partial(_register, package))


def when_imported(home: str, action: Callable[[ModuleType], None]) -> None:
    """Call `action` with a module: now if it is imported, and otherwise as soon as it is."""
    if home in sys.modules:
        action(sys.modules[home])
    else:
        sys.meta_path.insert(0, _WhenImported(home, action))


def _register(package: str, strategies: ModuleType) -> None:
    about = "one learner of a Decoupled DiLoCo run"
    make = functools.partial(_make, package)
    registry = strategies.STRATEGY_REGISTRY if package in FABRICS else strategies.StrategyRegistry
    registry.register(NAME, make, description=about, override=True)
    if package in PACKAGES:
        derive_stand_ins(package)


def _make(package: str, **options: Any) -> Any:
    if package in FABRICS:
        from dd_lightning.learner.loops.fabric import FabricStrategy

        return FabricStrategy(package=package, **options)
    use(package)
    from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy

    return DecoupledDiLoCoStrategy(**options)


class _WhenImported:
    """A finder that finds nothing itself: it adds one line to the end of one module's import."""

    def __init__(self, home: str, action: Callable[[ModuleType], None]) -> None:
        self.home = home
        self.action = action

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != self.home:
            return None
        sys.meta_path.remove(self)  # once; the finders behind it do the finding
        spec = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_act(module: ModuleType) -> None:
            execute(module)
            self.action(module)

        spec.loader.exec_module = execute_and_act  # type: ignore[method-assign]
        return spec
