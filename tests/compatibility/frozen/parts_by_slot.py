"""A script divides one seeded order by its data slot."""

import numpy as np
import toy
from torch.utils.data import DataLoader, DistributedSampler, Sampler

import dd_lightning


class Seeded(Sampler):
    def __init__(self, index=0, count=1):
        self.seed, self.index, self.count = 7, index, count

    def __len__(self):
        return toy.ROWS // self.count

    def __iter__(self):
        order = np.random.default_rng(self.seed).permutation(toy.ROWS).tolist()
        return iter(order[self.index :: self.count])


def main():
    slot = dd_lightning.data_slot()
    samplers = Seeded(slot.index, slot.count), DistributedSampler(toy.ALL, slot.count, slot.index)
    return toy.loop(
        slot.shard(toy.loader()),
        *(DataLoader(toy.ALL, 16, sampler=one) for one in samplers),
        data="none",
    )


def check(first, second, log):
    for a, b in zip(first, second, strict=True):
        assert sorted(a + b) == toy.ALL and len(a) == len(b)


if __name__ == "__main__":
    toy.report(main())
