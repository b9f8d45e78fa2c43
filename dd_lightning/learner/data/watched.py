"""Lets a learner see the passes over a loader, and choose their length and their indices.

torch has no hooks for that, so the loader's class is replaced by a subclass while it is watched.
Copies and pickles of a watched loader are not watched.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from dd_lightning.learner.data.passes import Reading

_READINGS: weakref.WeakKeyDictionary[Any, Reading] = weakref.WeakKeyDictionary()


def base_of(loader: Any) -> Any:
    """Return torch's loader inside accelerate's, and any other loader as it is."""
    return getattr(loader, "__dict__", {}).get("base_dataloader", loader)


def can_watch(loader: Any) -> bool:
    """Return whether the object is one of torch's loaders or streams."""
    return isinstance(base_of(loader), DataLoader | IterableDataset)


def has_indices(loader: Any) -> bool:
    """Return whether a loader draws its samples by their indices."""
    base = base_of(loader)
    return isinstance(base, DataLoader) and not isinstance(base.dataset, IterableDataset)


def reading_of(loader: Any) -> Reading | None:
    """Return the reading that watches a loader, if there is one."""
    return _READINGS.get(base_of(loader)) if can_watch(loader) else None


def watched_loaders() -> list[tuple[Any, Reading]]:
    """Return all watched loaders with their readings, the newest last."""
    return list(_READINGS.items())


def watch(loader: Any, reading: Reading) -> None:
    """Have a reading take part in the loader's passes."""
    base = base_of(loader)
    kind: Any = type(base)
    if not hasattr(kind, "_unwatched_class"):
        set_class(base, _subclass(kind))
    _READINGS[base] = reading


def release(position: object) -> None:
    """Give the loaders that a learner has taken their own classes back."""
    for loader in [loader for loader, its in _READINGS.items() if its.position is position]:
        del _READINGS[loader]
        if "_unwatched_class" in vars(type(loader)):  # else somebody has derived from it since
            set_class(loader, loader._unwatched_class)


@functools.cache
def _subclass(kind: Any) -> type:
    class Watched(kind):  # type: ignore[misc]
        _unwatched_class = kind

        def __iter__(self) -> Iterator[Any]:
            begin = super().__iter__
            reading = _READINGS.get(self)
            return begin() if reading is None else reading.batches(self, begin)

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


def set_class(loader: Any, kind: type) -> None:
    """Bypass `__setattr__`, in which Lightning records assignments to repeat them on copies."""
    object.__setattr__(loader, "__class__", kind)


class _Indices:
    """A loader's sampler as its iterators see it. Persistent workers keep it for all passes."""

    def __init__(self, loader: Any, sampler: Any) -> None:
        self._loader = weakref.ref(loader)  # a cycle would keep persistent workers alive
        self._sampler = sampler

    @property
    def _reading(self) -> Reading | None:
        return reading_of(self._loader())

    def __len__(self) -> int:
        whole = len(self._sampler)
        return whole if self._reading is None else self._reading.length(whole)

    def __iter__(self) -> Iterator[Any]:
        reading = self._reading
        if reading is None or reading.latest is None:
            return iter(self._sampler)
        return reading.indices(self._loader(), self._sampler, reading.latest)

    def __getattr__(self, name: str) -> Any:
        if name in ("_sampler", "state_dict", "load_state_dict"):  # its place is the reading's
            raise AttributeError(name)
        return getattr(self._sampler, name)
