"""Tells whether two learners have the same data set, by loading a few of its samples.

Equal lengths prove nothing. Each sample is loaded twice, and only what came out the same counts,
since the rest is augmentation.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.data.randomness import seed_host
from dd_lightning.learner.data.splits import sketch_samples

SAMPLES = 8
MOST_ELEMENTS = 64  # of a tensor
MOST_FIELDS = 16  # of a sample
DEPTH = 3


def fingerprint(loader: Any, keys: Sequence[Any]) -> list[Any]:
    """Return what some of these keys of a loader stand for; nothing if that cannot be seen."""
    chosen = [keys[at * len(keys) // SAMPLES] for at in range(SAMPLES)]
    chosen = [key.item() if isinstance(key, np.generic) else key for key in chosen]
    if loader.batch_sampler is not None:  # of a batch, the first sample will do
        chosen = [key[0] if isinstance(key, list) else key for key in chosen]
    # A data set may open its files at the first sample, which must not happen before a fork.
    workers = min(1, loader.num_workers)
    probe = DataLoader(
        _Probe(loader.dataset, chosen * 2),
        batch_size=None,
        num_workers=workers,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context if workers else None,
    )
    states = rng_states()
    try:
        loaded = list(probe)
    finally:
        restore_rng(states)
    columns = zip(*loaded, strict=False)
    stable = [column[:SAMPLES] for column in columns if column[:SAMPLES] == column[SAMPLES:]]
    if not any(len(set(column)) > 1 for column in stable):
        stable += [kept] if (kept := sketch_samples(loader.dataset)) else []
    return stable


def digest_of(batch: Any) -> str:
    """Return a checksum of a batch; "" if nothing of it can be seen."""
    fields = b";".join(_fields(batch, DEPTH, MOST_ELEMENTS**2))
    return hashlib.sha256(fields).hexdigest()[:16] if fields else ""


class _Probe(Dataset[list[int]]):
    """The checksums of the fields of some samples, each loaded under a seed of its own."""

    def __init__(self, dataset: Any, keys: list[Any]) -> None:
        self.dataset = dataset
        self._keys = keys

    def __len__(self) -> int:
        return len(self._keys)

    def __getattr__(self, name: str) -> Any:
        """A `worker_init_fn` finds the data set's attributes here."""
        if name.startswith("__") or name == "dataset":
            raise AttributeError(name)
        return getattr(self.dataset, name)

    def __getitem__(self, index: int) -> list[int]:
        seed_host(index)
        key = self._keys[index]
        in_batches = getattr(self.dataset, "__getitems__", None)
        sample = in_batches([key]) if in_batches and type(key) is int else self.dataset[key]
        return [zlib.crc32(field) for field in _fields(sample, DEPTH)]


def _fields(value: Any, depth: int, most: int = MOST_ELEMENTS) -> Iterator[bytes]:
    """Yield a few bytes for each field of a sample, alike on every machine."""
    if hasattr(value, "__array_interface__"):  # numpy's, and PIL's images
        value = np.asarray(value)
        value = torch.tensor(value.astype(float)) if value.dtype.kind in "biuf" else value.tolist()
    if isinstance(value, torch.Tensor):
        if value.layout == torch.strided and not value.is_nested:
            some = value.detach().flatten()[:: value.numel() // most | 1]
            is_rounded = some.is_floating_point() and not some.equal(some.round())
            yield repr((some.bfloat16() if is_rounded else some).tolist()).encode()
    elif isinstance(value, str | PurePath):
        text = str(value)  # a site may keep its files in another folder
        yield (text if " " in text else text.rpartition("/")[2]).encode(errors="replace")
    elif isinstance(value, bytes | int | float):
        yield repr(value).encode()
    elif depth:
        inner = value if isinstance(value, Mapping | Sequence) else getattr(value, "__dict__", {})
        items = list(inner.values() if isinstance(inner, Mapping) else inner)
        fields = (field for item in items[:MOST_FIELDS] for field in _fields(item, depth - 1, most))
        # A list of tokens is one field, however long it is.
        yield from [b",".join(fields)] if items and type(items[-1]) is int and items[4:] else fields
