"""Learners' parts are disjoint and complete, whatever their batches, ranks and seeds."""

from __future__ import annotations

import pickle
import random

import numpy as np
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
)

from dd_lightning import DataSlot
from dd_lightning.errors import SettingError
from dd_lightning.learner.data.sharding import shard_loader

pytestmark = pytest.mark.unit
ALL = list(range(36))
SLOTS = [DataSlot(index, 3, seed=7) for index in range(3)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ALL)


def drawn(loader):
    return [row for batch in loader for row in torch.as_tensor(batch).view(-1).tolist()]


LOADERS = {
    "in order": lambda size: DataLoader(ALL, size),
    "shuffled": lambda size: DataLoader(ALL, size, shuffle=True),
    "no batches": lambda size: DataLoader(ALL, None, shuffle=True),
    "own sampler": lambda size: DataLoader(ALL, size, sampler=SubsetRandomSampler(ALL)),
    "stream": lambda size: DataLoader(Stream(), size),
    "data set": lambda size: ALL,
}


@pytest.mark.parametrize("kind", LOADERS)
def test_every_sample_is_drawn_once_in_each_epoch(kind):
    wholes = [LOADERS[kind](size) for size in (2, 3, 5)]
    parts = [slot.shard(slot.shard(whole)) for slot, whole in zip(SLOTS, wholes, strict=True)]
    parts = pickle.loads(pickle.dumps(parts))  # as for workers that are spawned
    first, second = ([row for part in parts for row in drawn(part)] for _ in range(2))
    assert sorted(first) == sorted(second) == sorted(drawn(wholes[0])) == ALL
    assert (first != second) == (kind in ("shuffled", "no batches", "own sampler"))


def test_learners_may_have_different_numbers_of_ranks():
    def epoch(number):
        for slot, ranks in zip(SLOTS, (1, 2, 4), strict=True):
            for rank in range(ranks):
                sampler = DistributedSampler(ALL, ranks, rank, seed=slot.index)
                part = shard_loader(DataLoader(ALL, 2, sampler=sampler), slot, ranks)
                sampler.set_epoch(number)
                yield from drawn(part)

    assert sorted(epoch(0)) == sorted(epoch(5)) == ALL and list(epoch(0)) != list(epoch(5))


def test_parts_are_equally_long():
    parts = [drawn(slot.shard(DataLoader(ALL[:10]))) for slot in SLOTS]
    assert list(map(len, parts)) == [4, 4, 4] and set().union(*parts) == set(ALL[:10])


@pytest.mark.parametrize("data", [DataLoader(ALL, batch_sampler=[[0, 1]]), iter(ALL)])
def test_what_cannot_be_divided_is_refused(data):
    with pytest.raises(SettingError, match=r"cannot divide.*data_slot"):
        SLOTS[0].shard(data)


@pytest.mark.slow
@pytest.mark.parametrize("files", [1, 6])
def test_a_shuffled_stream_of_datasets(files):
    from datasets import Dataset

    whole = Dataset.from_dict({"row": ALL}).to_iterable_dataset(files).shuffle(seed=42)
    parts = [slot.shard(whole) for slot in SLOTS]
    first = [one["row"] for part in parts for one in part]
    whole.set_epoch(1)
    second = [one["row"] for part in parts for one in part]
    assert sorted(first) == sorted(second) == ALL and first != second


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "choose",
    [
        lambda stream: stream.skip(9),
        lambda stream: stream.take(18),
        lambda stream: stream.skip(9).map(dict).shuffle(seed=1, buffer_size=4),
        lambda stream: stream.shuffle(seed=1, buffer_size=4).skip(9),
    ],
)
def test_the_parts_of_a_stream_of_datasets_leave_out_what_it_holds_out(choose, ranks):
    from datasets import Dataset
    from datasets.distributed import split_dataset_by_node

    whole = choose(Dataset.from_dict({"row": ALL}).to_iterable_dataset(6))
    shares = [split_dataset_by_node(whole, rank, ranks) for rank in range(ranks)]
    parts = [slot.shard(share).map(dict) for slot in SLOTS for share in shares]
    under_ddp = sorted(one["row"] for share in shares for one in share)
    assert sorted(one["row"] for part in parts for one in part) == under_ddp


@pytest.mark.slow
@pytest.mark.parametrize("seedable", [False, True])
def test_a_loader_that_accelerate_has_prepared(seedable):
    from accelerate.data_loader import prepare_data_loader

    rows = []
    for slot, ranks in zip(SLOTS, (1, 2, 3), strict=True):
        for rank in range(ranks):
            torch.manual_seed(slot.index)
            whole = prepare_data_loader(
                LOADERS["shuffled"](2), None, ranks, rank, use_seedable_sampler=seedable
            )
            rows += drawn(slot.shard(whole))
    assert sorted(rows) == ALL


class Shuffled(IterableDataset):
    def __init__(self, order):
        self.order = order

    def __iter__(self):
        yield from map(int, self.order())


@pytest.mark.parametrize(
    ("order", "overlaps"),
    [
        (lambda: random.sample(ALL, len(ALL)), True),
        (lambda: np.random.permutation(ALL), True),
        (lambda: torch.randperm(len(ALL)), True),
        (lambda: random.Random(0).sample(ALL, len(ALL)), False),  # as the warning advises
    ],
)
def test_a_stream_whose_parts_overlap_gets_one_warning(order, overlaps, caplog):
    parts = [slot.shard(Shuffled(order)) for slot in SLOTS]
    for _ in range(2):
        assert (sorted(row for part in parts for row in part) != ALL) == overlaps
    assert caplog.text.count("Shuffled draws global random numbers") == len(SLOTS) * overlaps
