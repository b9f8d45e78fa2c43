"""A seeded batch sampler is divided between the learners at any batch size."""

import random

import toy
from torch.utils.data import DataLoader


class Buckets:
    def __init__(self, size):
        self.seed = 7
        self.size = size

    def __len__(self):
        return toy.ROWS // self.size

    def __iter__(self):
        order = random.Random(self.seed).sample(toy.ALL, toy.ROWS)
        return (order[at : at + self.size] for at in range(0, toy.ROWS, self.size))


def main():
    return toy.loop(*(DataLoader(toy.ALL, batch_sampler=Buckets(size)) for size in (2, 16)))


def check(first, second, log):
    for a, b in zip(first, second, strict=True):
        assert sorted(a + b) == toy.ALL and len(a) == len(b)


if __name__ == "__main__":
    toy.report(main())
