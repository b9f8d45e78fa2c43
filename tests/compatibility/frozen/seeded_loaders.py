"""Seeded loaders of torch are divided between the learners."""

import torch
import toy
from torch.utils.data import DataLoader, DistributedSampler

import dd_lightning


def main():
    torch.manual_seed(0)
    print(dd_lightning.data_slot())
    return toy.loop(
        toy.loader(),
        DataLoader(toy.ALL, 16, shuffle=True, generator=torch.Generator().manual_seed(0)),
        DataLoader(toy.ALL, 16, sampler=DistributedSampler(toy.ALL, 1, 0)),
    )


def check(first, second, log):
    for a, b in zip(first, second, strict=True):
        assert sorted(a + b) == toy.ALL and len(a) == len(b)


if __name__ == "__main__":
    toy.report(main())
