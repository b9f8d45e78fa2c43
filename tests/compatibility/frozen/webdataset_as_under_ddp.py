"""The shards of a pipeline are divided between the learners."""

import toy
import webdataset as wds
from torch.utils.data import DataLoader


def main():
    stream = wds.DataPipeline(
        wds.SimpleShardList(toy.shards()),
        wds.detshuffle(seed=0),
        wds.split_by_node,
        wds.split_by_worker,
        wds.tarfile_to_samples(),
        wds.shuffle(8),
        wds.map(toy.row_of),
    )
    return toy.fit(DataLoader(stream, 8, num_workers=2))


def check(first, second, log):
    assert sorted(first + second) == toy.ALL


if __name__ == "__main__":
    toy.report(main())
