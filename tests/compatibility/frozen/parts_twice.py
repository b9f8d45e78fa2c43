"""A script that divides its data under `data="shard"` trains on all of it, or is warned."""

import toy
from torch.utils.data import DataLoader

import dd_lightning


def main():
    slot = dd_lightning.data_slot()
    return toy.fit(DataLoader(toy.ALL[slot.index :: slot.count], 4), "shard")


def check(first, second, log):
    assert sorted(first + second) == toy.ALL or "has other data than" in log


if __name__ == "__main__":
    toy.report(main())
