"""Fixed parts of the data, for `DataSlot.shard` and for streams under `data="shard"`.

Data is divided by samples, first among learners and then among a learner's ranks. So the parts are
disjoint whatever batch size and number of ranks each learner has.
"""

from __future__ import annotations

import itertools
import logging
import random
import sys
from collections.abc import Iterator, Mapping, Sized
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Sampler,
    Subset,
    get_worker_info,
)

from dd_lightning.errors import SettingError
from dd_lightning.learner.data import tar_shards
from dd_lightning.learner.data.orders import Order
from dd_lightning.learner.data.randomness import is_same_state
from dd_lightning.learner.group import own_rank
from dd_lightning.learner.loaders import parts_of
from dd_lightning.learner.wrappers import copy_with

log = logging.getLogger(__name__)

RANDOM_STREAM = (
    "the stream %s draws global random numbers, which differ between learners. If they choose its "
    'order, the parts of data="shard" overlap and miss samples. Draw from a generator of its own, '
    'such as `random.Random(epoch)`, or use data="seed"'
)
_MARK = "_dd_lightning_slot"  # attribute of a data set that is a learner's part


@dataclass(frozen=True, slots=True)
class DataSlot:
    """A learner's part of the data: number `index` of `count`. `seed` is the run's.

    The run has planned `learners` learners, or has no plan if that is 0. It `divides` epochs among
    them by default, unless it was stored with whole ones.
    """

    index: int
    count: int
    seed: int = 0
    learners: int = field(default=0, compare=False, repr=False)
    divides: bool = field(default=True, compare=False, repr=False)

    def shard(self, data: Any) -> Any:
        """Return this learner's part of a `DataLoader`, a data set or a stream.

        A loader that shuffles is divided anew in each epoch, and a data set once. As under DDP, up
        to `count - 1` samples are repeated to make the parts equally long. A webdataset is divided
        by shards, and any other stream must have the same order at all learners. `data` itself
        stays whole, and a part is not divided again.

        Raises:
            SettingError: a loader with a batch sampler of its own, or another kind of object.
        """
        if isinstance(data, DataLoader):
            return shard_loader(data, self, own_rank()[1])
        return shard_dataset(data, self)


def is_shard(data: Any) -> bool:
    """Return whether a loader or data set is a learner's part already."""
    if isinstance(data, DataLoader):
        return is_shard(data.dataset) or any(isinstance(p, ShardSampler) for p in parts_of(data))
    return _MARK in getattr(data, "__dict__", ()) or tar_shards.is_divided(data)


# --------------------------------------------------------------------- data sets and streams


def shard_dataset(data: Any, slot: DataSlot, workers: int = 0) -> Any:
    """Return a learner's part of a data set. One from the `datasets` library keeps its class."""
    if slot.count == 1 or is_shard(data):
        return data
    datasets: Any = sys.modules.get("datasets")
    part: Any
    if isinstance(data, Mapping) and all(isinstance(name, str) for name in data):
        kind: Any = type(data)
        return kind({name: shard_dataset(split, slot) for name, split in data.items()})
    if hasattr(datasets, "IterableDataset") and isinstance(data, datasets.IterableDataset):
        part = _part_of_datasets_stream(data, slot)
    elif isinstance(data, IterableDataset):
        part = tar_shards.divide(data, slot.index, slot.count, own_rank()[1], workers)
        if part is None:
            part = (SizedStreamShard if isinstance(data, Sized) else StreamShard)(data, slot)
    elif hasattr(data, "__len__") and hasattr(data, "__getitem__"):
        rows = sorted(DistributedSampler[int](data, slot.count, slot.index, seed=slot.seed))
        is_arrow = isinstance(data, getattr(datasets, "Dataset", ()))
        part = data.select(rows) if is_arrow else Subset(data, rows)
    else:
        raise SettingError(
            f'data="shard" cannot divide a {type(data).__name__}; allowed: a DataLoader, a Dataset '
            "or an IterableDataset. Divide other data by `dd_lightning.data_slot()`."
        )
    vars(part)[_MARK] = slot
    return part


def _part_of_datasets_stream(stream: Any, slot: DataSlot) -> Any:
    """Divide a stream of `datasets` by its files, unless that would change which samples it has."""
    from datasets.distributed import split_dataset_by_node
    from datasets.iterable_dataset import StepExamplesIterable

    if _counts_samples(stream._ex_iterable):
        samples = StepExamplesIterable(stream._ex_iterable, slot.count, slot.index)
        part = copy_with(stream, _ex_iterable=samples)
    else:
        part = split_dataset_by_node(stream, slot.index, slot.count)
    part._epoch = stream._epoch  # a tensor: `set_epoch` of the whole reaches the part
    return part


def _counts_samples(stage: Any) -> bool:
    """Return whether a stream has a `skip` or a `take`, which would count anew in each part."""
    from datasets.iterable_dataset import SkipExamplesIterable, TakeExamplesIterable

    if isinstance(stage, SkipExamplesIterable | TakeExamplesIterable):
        return True
    sources = [getattr(stage, "ex_iterable", None), *getattr(stage, "ex_iterables", ())]
    return any(_counts_samples(source) for source in sources if source is not None)


class StreamShard(IterableDataset[Any]):
    """Every M-th sample of a stream. Attributes are read from the stream and set on it."""

    def __init__(self, stream: Any, slot: DataSlot) -> None:
        vars(self).update(_stream=stream, _slot=slot, _is_checked=False)

    def __iter__(self) -> Iterator[Any]:
        samples = iter(self._stream) if self._is_checked else self._checked_samples()
        index = self._slot.index
        # whole rounds, so that a position which the stream saves is that of all learners
        while dealt := list(itertools.islice(samples, self._slot.count)):
            yield from dealt[index : index + 1]

    def _checked_samples(self) -> Iterator[Any]:
        """Begin the stream, and warn if it needs global random numbers for its first sample."""
        vars(self)["_is_checked"] = True
        before = _host_generators()
        samples = iter(self._stream)
        first = list(itertools.islice(samples, 1))
        is_first_worker = getattr(get_worker_info(), "id", 0) == 0
        if is_first_worker and not is_same_state(before, _host_generators()):
            log.warning(RANDOM_STREAM, type(self._stream).__name__)
        return itertools.chain(first, samples)

    def __getattr__(self, name: str) -> Any:
        if name == "_stream" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._stream, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._stream, name, value)


def _host_generators() -> list[Any]:
    """Return the states of the CPU's generators. A loader's worker must not touch a GPU."""
    _, words, position, *_ = np.random.get_state(legacy=True)
    return [random.getstate(), torch.get_rng_state(), np.asarray(words).tobytes(), position]


class SizedStreamShard(StreamShard):
    """A learner's shard of an iterable data set that has a `__len__`."""

    def __len__(self) -> int:
        return len(range(self._slot.index, len(self._stream), self._slot.count))


# --------------------------------------------------------------------- loaders


def shard_loader(loader: Any, slot: DataSlot, ranks: int) -> Any:
    """Return a copy of a loader that draws a learner's part.

    Args:
        ranks: the number of this learner's ranks. A `DistributedSampler` over more replicas
            divides among learners already, and keeps its numbers.
    """
    if slot.count == 1 or is_shard(loader):
        return loader
    if "base_dataloader" in vars(loader):  # accelerate's
        return copy_with(loader, base_dataloader=shard_loader(loader.base_dataloader, slot, ranks))
    if isinstance(loader.dataset, IterableDataset):
        part = shard_dataset(loader.dataset, slot, loader.num_workers)
        return copy_with(loader, dataset=part, _iterator=None)
    if loader.batch_sampler is None:
        return copy_with(loader, sampler=ShardSampler(loader.sampler, slot, ranks), _iterator=None)
    batches = _shard_batches(loader.batch_sampler, slot, ranks)
    sampler = next(part for part in parts_of(batches) if isinstance(part, ShardSampler))
    return copy_with(loader, batch_sampler=batches, sampler=sampler, _iterator=None)


def _shard_batches(batches: Any, slot: DataSlot, ranks: int) -> Any:
    if isinstance(batches, BatchSampler):
        if inner := vars(batches).get("batch_sampler"):  # accelerate's, which deals to ranks
            return copy_with(batches, batch_sampler=_shard_batches(inner, slot, ranks))
        if hasattr(batches, "sampler"):
            part = copy_with(batches, sampler=ShardSampler(batches.sampler, slot, ranks))
            if type(batches) is BatchSampler or len(part) < len(batches):
                return part
    raise SettingError(
        f"`shard` cannot divide the batch sampler {type(batches).__name__}: leave the loader "
        "whole, and the run deals its batches. Or build it on "
        "`dd_lightning.data_slot().shard(dataset)`."
    )


class ShardSampler(Sampler[Any]):
    """Yields a learner's shard of the indices of `source`, which all learners order alike.

    Each iteration starts a new epoch, unless `set_epoch` is called on this sampler or on `source`.
    """

    def __init__(self, source: Any, slot: DataSlot, ranks: int) -> None:
        if not hasattr(source, "__len__"):
            raise SettingError(
                f"`shard` cannot divide the sampler {type(source).__name__}, which has no "
                "length: build it on `dd_lightning.data_slot().shard(dataset)`."
            )
        self._source: Any = source
        self._epoch = self._sources_epoch = 0
        self._order = order = Order(source, slot.seed, ranks, len(source))
        count = 1 if order.is_part else slot.count  # else it divides among learners already
        places: Any = range(len(source) if order.is_part else order.length)
        index = order.rank * count + slot.index % count
        self._places = DistributedSampler[int](places, order.ranks * count, index, shuffle=False)

    def __len__(self) -> int:
        return len(self._places)

    @property
    def epoch(self) -> int:
        """The number of the next pass."""
        told_source: int = getattr(self._source, "epoch", 0)
        return self._epoch if told_source == self._sources_epoch else told_source

    def set_epoch(self, epoch: int) -> None:
        """Choose the order of the next pass."""
        self._epoch = epoch
        self._sources_epoch = getattr(self._source, "epoch", 0)

    def __iter__(self) -> Iterator[Any]:
        epoch = self.epoch
        keys = self._order.of_pass(epoch)
        self.set_epoch(epoch + 1)
        keys = keys.tolist() if isinstance(keys, np.ndarray) else keys
        for place in self._places:
            yield keys[place % len(keys)]
