"""Deals the loader that accelerate's `skip_first_batches` makes of a dealt one.

That function builds a new loader around the old one's sampler, which knows nothing of the run. So
the sampler that it puts in between is made to give the rest of a dealt pass instead.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch

from dd_lightning.learner.data.dealt import DealtLoader
from dd_lightning.learner.data.watched import watched_loaders


def deal_skipping_loaders() -> None:
    """Follow `skip_first_batches` from now on, if the script has imported accelerate."""
    if module := sys.modules.get("accelerate.data_loader"):
        _patch(module.SkipBatchSampler)


def is_rest_of_dealt(loader: Any) -> bool:
    """Return whether `skip_first_batches` has made this loader of a dealt one."""
    samplers = (getattr(loader, name, None) for name in ("batch_sampler", "sampler"))
    return any(type(own).__name__ == "SkipBatchSampler" and _origin(own) for own in samplers)


@functools.cache
def _patch(owner: Any) -> None:
    owner.__len__ = functools.partialmethod(_length, owner.__len__)
    owner.__iter__ = functools.partialmethod(_indices, owner.__iter__)


def _origin(skipping: Any) -> tuple[Any, DealtLoader] | None:
    """Return the dealt training loader whose batches a sampler skips, and its reading."""
    for loader, reading in reversed(watched_loaders()):
        if isinstance(reading, DealtLoader) and reading.position and reading.is_for_training:
            is_wrapped = any(
                skipping.batch_sampler is own for own in (loader.batch_sampler, loader.sampler)
            )
            if is_wrapped and not reading.position.is_trainers:
                return loader, reading
    return None


def _length(skipping: Any, plain: Callable[[Any], int]) -> int:
    origin = _origin(skipping)
    return plain(skipping) if origin is None else max(0, len(origin[0]) - skipping.skip_batches)


def _indices(skipping: Any, plain: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
    origin = _origin(skipping)
    if origin is None or not torch.is_grad_enabled():
        yield from plain(skipping)
        return
    loader, reading = origin
    indices = reading.batches(loader, lambda: iter(loader._index_sampler))
    assert reading.latest is not None  # it has just begun
    reading.latest.skipped = skipping.skip_batches
    reading.latest.prefetched = loader.num_workers * (loader.prefetch_factor or 0)
    yield from indices
