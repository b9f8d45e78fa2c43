"""Lets a learner see the passes over a `DataLoader`, and choose their indices.

torch has no hooks for that, so the loader's class is replaced by a subclass while it is watched.
Copies and pickles of a watched loader are not watched.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from torch.utils.data import DataLoader

from dd_lightning.learner.loaders import length_of

Begin = Callable[[], Iterator[Any]]


class Watcher(Protocol):
    """Takes part in each pass over a loader."""

    def batches(self, loader: Any, begin: Begin) -> Iterator[Any]:
        """Return the iterator of a new pass. `begin` returns the loader's own."""

    def indices(self, loader: Any, sampler: Any) -> Iterator[Any]:
        """Return the indices of the pass that was begun last."""


_WATCHERS: weakref.WeakKeyDictionary[Any, Watcher] = weakref.WeakKeyDictionary()


def base_of(loader: Any) -> Any:
    """Return torch's loader inside accelerate's, and any other loader as it is."""
    return getattr(loader, "__dict__", {}).get("base_dataloader", loader)


def can_watch(loader: Any) -> bool:
    """Return whether a loader draws a known number of batches by their indices.

    One that saves its own state is left alone, since it needs its sampler's own iterator.
    """
    base = base_of(loader)
    is_plain = isinstance(base, DataLoader) and not hasattr(base, "load_state_dict")
    return is_plain and length_of(loader) > 0


def watch(loader: Any, watcher: Watcher) -> None:
    """Have the watcher take part in the loader's passes."""
    kind: Any = type(loader)
    if not hasattr(kind, "_unwatched_class"):
        _set_class(loader, _subclass(kind))
    _WATCHERS[loader] = watcher


def release(watcher: Watcher) -> None:
    """Give the watcher's loaders their own classes back."""
    for loader in [loader for loader, its in _WATCHERS.items() if its is watcher]:
        del _WATCHERS[loader]
        if "_unwatched_class" in vars(type(loader)):  # else somebody has derived from it since
            _set_class(loader, loader._unwatched_class)


@functools.cache
def _subclass(kind: Any) -> type:
    class Watched(kind):  # type: ignore[misc]
        _unwatched_class = kind

        def __iter__(self) -> Iterator[Any]:
            begin: Begin = super().__iter__
            watcher = _WATCHERS.get(self)
            return begin() if watcher is None else watcher.batches(self, begin)

        @property
        def _index_sampler(self) -> Any:
            """torch's iterators take their indices from this property."""
            return _Indices(self, super()._index_sampler)

        def __reduce__(self) -> tuple[Any, ...]:
            return object.__new__, (kind,), self.__getstate__()

    Watched.__name__ = kind.__name__
    if kind is DataLoader:  # a pickle of accelerate's loader names the class of torch's inside it
        Watched.__qualname__ = "WatchedLoader"
    else:
        Watched.__module__ = kind.__module__
    return Watched


WatchedLoader = _subclass(DataLoader)


def _set_class(loader: Any, kind: type) -> None:
    """Bypass `__setattr__`, in which Lightning records assignments to repeat them on copies."""
    object.__setattr__(loader, "__class__", kind)


class _Indices:
    """A loader's sampler as its iterators see it. Persistent workers keep it for all passes."""

    def __init__(self, loader: Any, sampler: Any) -> None:
        self._loader = weakref.ref(loader)  # a cycle would keep persistent workers alive
        self._sampler = sampler

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader()
        watcher = None if loader is None else _WATCHERS.get(loader)
        return iter(self._sampler) if watcher is None else watcher.indices(loader, self._sampler)

    def __getattr__(self, name: str) -> Any:
        if name == "_sampler":
            raise AttributeError(name)
        return getattr(self._sampler, name)
