"""Decoupled DiLoCo for PyTorch Lightning: one model, independent learners, nobody waits.

`import dd_lightning` registers the strategy "decoupled_diloco" with Lightning, without importing
Lightning itself: the proxy, the command line and the protocol start without it.
"""

from __future__ import annotations

import importlib
import os
from typing import Any

import lazy_loader

from dd_lightning.lightnings import is_known, stand_in
from dd_lightning.registration import register_strategy
from dd_lightning.version import __version__ as __version__

_find, _, _names = lazy_loader.attach_stub(__name__, __file__)
__all__ = [name for name in _names if name != "DecoupledDiLoCoCallback"]  # which needs an extra

# A script may import these before the Lightning whose classes they derive from.
_DERIVED = {
    "DecoupledDiLoCoMonitor": ("dd_lightning.learner.monitor", "callbacks.callback:Callback"),
    "DecoupledDiLoCoStrategy": ("dd_lightning.learner.strategy", "strategies:Strategy"),
}

register_strategy()
if "DD_SYNCER" in os.environ:  # a learner, which may start its loader before it names the strategy
    importlib.import_module("dd_lightning.learner")


def __getattr__(name: str) -> Any:
    return stand_in(name, *_DERIVED[name]) if name in _DERIVED and not is_known() else _find(name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
