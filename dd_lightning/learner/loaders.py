"""Looks at a script's loader, and leaves no trace of that."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DistributedSampler, IterableDataset

from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.checks.guard import guarded

_INNER = ("base_dataloader", "batch_sampler", "sampler", "_sampler")  # attributes, of loaders too


def parts_of(loader: Any) -> Iterator[Any]:
    """Yield a loader, its samplers and batch samplers, and the objects that they wrap."""
    found = [loader]
    seen = {id(None), id(loader)}  # None stands for a missing attribute
    for part in found:  # breadth first: the list grows meanwhile
        yield part
        inner = [getattr(part, name, None) for name in _INNER]
        if isinstance(part, DistributedSampler):  # Lightning's wrapper of another sampler
            inner.append(getattr(part.dataset, "_sampler", None))
        inner += getattr(part, "batch_samplers", ())  # of sentence-transformers
        for wrapped in inner:
            if id(wrapped) not in seen:
                seen.add(id(wrapped))
                found.append(wrapped)


def length_of(data: Any) -> int:
    """Return the length of a loader or data set, or 0 for a stream and for what has none."""
    states = rng_states()  # a batch sampler may shuffle in order to count its batches
    length = guarded("the length of the data", 0, unguarded_length, data)
    restore_rng(states)
    return length


def unguarded_length(data: Any) -> int:
    if isinstance(getattr(data, "dataset", data), IterableDataset):
        return 0  # asking a stream's loader for its length would switch on a warning of torch's
    try:
        return len(data)
    except (TypeError, NotImplementedError):
        return 0
