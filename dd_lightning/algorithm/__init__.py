"""The arithmetic of Decoupled DiLoCo: pure functions on tensors, which need torch alone."""

from typing import Any

import lazy_loader

_find, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)


def __getattr__(name: str) -> Any:
    if name in __all__:
        return _find(name)
    from dd_lightning.deprecated_algorithm import algorithm_name

    return algorithm_name(name)
