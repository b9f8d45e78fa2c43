"""All copies hold out the same samples, although `prepare_data` draws from NumPy and Python."""

import random

import lightning.pytorch as pl
import numpy as np
import toy
from torch.utils.data import DataLoader


class Module(toy.Module):
    def prepare_data(self):
        np.save("noise.npy", np.random.rand(100) + random.random())

    def setup(self, stage):
        self.trained = random.sample(np.random.permutation(toy.ROWS).tolist(), 96)

    def train_dataloader(self):
        return DataLoader(self.trained, 16, shuffle=True)


def main():
    pl.seed_everything(0)
    module = Module()
    toy.trainer().fit(module)
    toy.meet()
    return sorted(module.trained)


def check(first, second, log):
    assert first == second


if __name__ == "__main__":
    toy.report(main())
