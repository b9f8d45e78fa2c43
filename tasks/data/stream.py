"""An endless stream of training batches whose order is a pure function of its plan and position.

A data slot has whole shards, or by a non-IID split some samples of each. Only their order is
shuffled: shards per epoch, samples per shard. In a run these are the parts of each pass that the
syncer deals (`DealtShards`), so a fast learner also reads what a slow one has left.
Neither RANK/WORLD_SIZE, the global random state nor the number of loader processes matters.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from dd_lightning.errors import SettingError
from dd_lightning.learner.data.dealt import Dealt, deck_of
from dd_lightning.learner.data.watched import watch
from dd_lightning.protocol.data.leases import Draw

from .loading import in_workers
from .shards import Shard, read_shard

_SHARD_ORDER, _SAMPLE_ORDER = 0, 1  # separate random streams


@dataclass(frozen=True, slots=True)
class StreamPlan:
    """Whose share of the shards, in which order.

    Args:
        seed: of the order only; >= 0. Learners may have the same or different ones.
        data_slot: 0..num_data_slots-1, the learner's fixed share.
        rank: 0..num_ranks-1, the process inside the learner.
    """

    seed: int = 0
    data_slot: int = 0
    num_data_slots: int = 1
    rank: int = 0
    num_ranks: int = 1

    def __post_init__(self) -> None:
        if self.seed < 0:
            raise SettingError(f"seed is {self.seed}, allowed are integers >= 0")
        for index, count in (("data_slot", "num_data_slots"), ("rank", "num_ranks")):
            given, allowed = getattr(self, index), getattr(self, count)
            if not 0 <= given < allowed:
                raise SettingError(
                    f"{index} is {given}, allowed are 0..{count}-1 = 0..{allowed - 1}; raise "
                    f"{count} or give each a lower {index}"
                )

    def owned(self, num_shards: int) -> list[int]:
        """Indices of this slot's and rank's shards, ascending.

        Raises:
            ValueError: there are fewer shards than slots x ranks.
        """
        needed = self.num_data_slots * self.num_ranks
        if num_shards < needed:
            raise SettingError(
                f"{num_shards} training shards cannot be split over {self.num_data_slots} data "
                f"slots x {self.num_ranks} ranks: at least {needed} are needed, prepare "
                f"the data with task.data.num_shards={needed} or more"
            )
        return list(range(num_shards))[self.data_slot :: self.num_data_slots][
            self.rank :: self.num_ranks
        ]

    def shard_order(self, epoch: int, owned: Sequence[int]) -> list[int]:
        """The owned shards in the order in which `epoch` reads them."""
        key = [_SHARD_ORDER, self.seed, self.data_slot, self.rank, epoch]
        return [owned[i] for i in np.random.default_rng(key).permutation(len(owned))]

    def sample_order(self, epoch: int, shard: int, num_samples: int) -> np.ndarray:
        """Order of the owned samples of `shard` in `epoch`: a permutation of `num_samples`."""
        key = [_SAMPLE_ORDER, self.seed, shard, epoch]
        return np.random.default_rng(key).permutation(num_samples)


class ShardStream(IterableDataset):
    """Whole batches, so use it with `DataLoader(batch_size=None)`.

    Batch `b` of an iteration that starts at sample `s` holds samples `s + b*batch_size ...` of the
    plan's endless sequence. Several loader processes take turns batch by batch, as DataLoader
    collects them: any number of them gives the same batches, and so does resuming at any `start`.

    Args:
        collate: makes a batch of a list of samples.
        read: the samples of one shard, as many as the manifest says; by default its records. Both
            functions must be picklable where loader processes are used.
        owned: by shard, the places of the samples that the plan's slot and rank own in it; by
            default whole shards, dealt in turns.
    """

    def __init__(
        self,
        folder: Path,
        shards: Sequence[Shard],
        plan: StreamPlan,
        batch_size: int,
        collate: Callable[[list[Any]], Any],
        read: Callable[[Path], Sequence[Any]] = read_shard,
        owned: Mapping[int, np.ndarray] | None = None,
    ) -> None:
        if batch_size < 1:
            raise SettingError(f"batch_size is {batch_size}, allowed are integers >= 1")
        self.folder = folder
        self.shards = shards
        self.plan = plan
        self.batch_size = batch_size
        self.collate = collate
        self.read = read
        self.start = 0  # samples; read when an iteration begins
        if owned is None:
            owned = {i: np.arange(shards[i].samples) for i in plan.owned(len(shards))}
        self.owned = owned
        self._loaded: tuple[int, Sequence[Any]] = (-1, [])
        self.samples_per_epoch = sum(len(places) for places in owned.values())

    def positions(self, start: int) -> Iterator[tuple[int, int]]:
        """Endless (shard index, sample index) from sample `start` of the sequence on."""
        first_epoch, skip = divmod(start, self.samples_per_epoch)
        for epoch in itertools.count(first_epoch):
            for shard in self.plan.shard_order(epoch, list(self.owned)):
                places = self.owned[shard]
                if skip >= len(places):
                    skip -= len(places)
                    continue
                for place in self.plan.sample_order(epoch, shard, len(places))[skip:]:
                    yield shard, int(places[place])
                skip = 0

    def sample(self, shard: int, index: int) -> Any:
        """One sample. Its shard is kept until another one is needed."""
        if self._loaded[0] != shard:
            self._loaded = (shard, self.read(self.folder / self.shards[shard].file))
        return self._loaded[1][index]

    def batches(self) -> Iterator[list[tuple[int, int]]]:
        """The positions of each batch from `start` on."""
        positions = self.positions(self.start)
        while True:
            yield list(itertools.islice(positions, self.batch_size))

    def __iter__(self) -> Iterator[Any]:
        process = get_worker_info()  # torch's name for a loader process
        turn, turns = (process.id, process.num_workers) if process else (0, 1)
        for batch in itertools.islice(self.batches(), turn, None, turns):
            yield self.collate([self.sample(*position) for position in batch])


class ShardLoader(DataLoader):
    """Loads a `ShardStream`. A learner reads `dealt` instead.

    Args:
        parts: returns the streams of the data slots that share their data, as of a single rank.
    """

    def __init__(
        self, stream: ShardStream, parts: Callable[[], list[ShardStream]], num_workers: int
    ) -> None:
        super().__init__(stream, batch_size=None, **in_workers(num_workers))
        self._parts = parts

    def dealt(self, _: object) -> DataLoader:
        """Return a loader of the samples that the syncer deals."""
        stream = self.dataset
        loader = DataLoader(
            _Samples(stream),
            batch_sampler=_Batches(stream),
            collate_fn=stream.collate,
            **in_workers(self.num_workers),
        )
        watch(loader, DealtShards(stream, self._parts(), self.num_workers))
        return loader


@dataclass
class _Samples:
    """A stream's samples as a data set."""

    stream: ShardStream

    def __getitem__(self, position: tuple[int, int]) -> Any:
        return self.stream.sample(*position)


@dataclass
class _Batches:
    """A stream's batches as a batch sampler."""

    stream: ShardStream

    def __iter__(self) -> Iterator[list[tuple[int, int]]]:
        return self.stream.batches()


class DealtShards(Dealt):
    """Reads the streams of data slots as the parts of a deck."""

    def __init__(self, own: ShardStream, parts: list[ShardStream], num_workers: int) -> None:
        plan = own.plan
        super().__init__(own.batch_size, plan.rank, plan.num_ranks)
        self._parts = parts
        seen = [(part.plan, *part.owned) for part in parts], [shard.sha256 for shard in own.shards]
        sizes = tuple(part.samples_per_epoch for part in parts)
        self.draws = [Draw(deck_of(seen, sizes, False, "samples"), plan.data_slot, self.step)]
        self.draws[0].prefetch = (2 * num_workers + 1) * self.step

    def keys(self, number: int, part: int, places: range) -> list[Any]:
        stream = self._parts[part]
        positions = stream.positions(number * stream.samples_per_epoch + places.start)
        return list(itertools.islice(positions, len(places)))
