"""Decoupled DiLoCo for PyTorch Lightning: one model, independent learners, nobody waits.

`import dd_lightning` registers the strategy "decoupled_diloco" with Lightning, without importing
Lightning itself: the proxy, the command line and the protocol start without it.
"""

from __future__ import annotations

import functools
import importlib
from typing import TYPE_CHECKING, Any

from dd_lightning.deprecated import find_moved_packages
from dd_lightning.lightnings import UntilKnown, is_known
from dd_lightning.registration import register_strategy
from dd_lightning.version import __version__ as __version__

if TYPE_CHECKING:
    from dd_lightning.algorithm.inner import MuonWithAdamW, muon
    from dd_lightning.learner.fabric import FabricStrategy
    from dd_lightning.learner.huggingface import DecoupledDiLoCoCallback as DecoupledDiLoCoCallback
    from dd_lightning.learner.learner import Learner
    from dd_lightning.learner.monitor import DecoupledDiLoCoMonitor
    from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
    from dd_lightning.protocol.config import SyncerConfig
    from dd_lightning.syncer.module import SyncerModule

__all__ = [
    "DecoupledDiLoCoMonitor",
    "DecoupledDiLoCoStrategy",
    "FabricStrategy",
    "Learner",
    "MuonWithAdamW",
    "SyncerConfig",
    "SyncerModule",
    "muon",
]

_HOMES = {
    "DecoupledDiLoCoCallback": "dd_lightning.learner.huggingface",  # not in __all__: an extra
    "DecoupledDiLoCoMonitor": "dd_lightning.learner.monitor",
    "DecoupledDiLoCoStrategy": "dd_lightning.learner.strategy",
    "FabricStrategy": "dd_lightning.learner.fabric",
    "Learner": "dd_lightning.learner.learner",
    "MuonWithAdamW": "dd_lightning.algorithm.inner",
    "SyncerConfig": "dd_lightning.protocol.config",
    "SyncerModule": "dd_lightning.syncer.module",
    "muon": "dd_lightning.algorithm.inner",
}

_OF_LEARNERS = ("dd_lightning.learner.monitor", "dd_lightning.learner.strategy")

find_moved_packages()
register_strategy()


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    find = functools.partial(_find, name)
    # a script may import us before it imports its Lightning, on which a learner's classes build
    return UntilKnown(find) if _HOMES[name] in _OF_LEARNERS and not is_known() else find()


def _find(name: str) -> Any:
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
