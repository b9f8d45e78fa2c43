"""One stream behind two shuffle buffers is refused."""

import toy
import webdataset as wds
from torch.utils.data import DataLoader, IterableDataset


class Stream(IterableDataset):
    def __iter__(self):
        return wds.shuffle(50)(iter(range(600)))


def main():
    try:
        toy.fit(DataLoader(Stream(), 32))
    except ValueError as refusal:
        return str(refusal)
    return ""


def check(first, second, log):
    assert "train on the same" in first + second


if __name__ == "__main__":
    toy.report(main())
