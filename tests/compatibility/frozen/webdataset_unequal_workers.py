"""Under `data="shard"`, sites with two and four loader workers cover six shards once."""

import toy
import webdataset as wds
from torch.utils.data import DataLoader


def main():
    stream = wds.WebDataset(toy.shards(6), shardshuffle=False).map(toy.row_of)
    return toy.fit(DataLoader(stream, 8, num_workers=2 + 2 * toy.me()), "shard")


def check(first, second, log):
    assert sorted(first + second) == toy.ALL


if __name__ == "__main__":
    toy.report(main())
