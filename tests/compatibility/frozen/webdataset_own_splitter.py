"""Learners read different shards behind a splitter of the script's own."""

import itertools

import toy
import webdataset as wds
from torch.utils.data import DataLoader, get_worker_info


def by_worker(shards):
    worker = get_worker_info()
    return itertools.islice(shards, worker.id, None, worker.num_workers) if worker else shards


def main():
    stream = wds.WebDataset(
        toy.shards(), shardshuffle=16, seed=0, nodesplitter=None, workersplitter=by_worker
    )
    return toy.fit(DataLoader(stream.map(toy.row_of), 8, num_workers=2), "shard")


def check(first, second, log):
    assert sorted(first + second) == toy.ALL


if __name__ == "__main__":
    toy.report(main())
