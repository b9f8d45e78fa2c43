"""All copies hold out the same samples, although `prepare_data` draws random numbers."""

import lightning.pytorch as pl
import torch
import toy
from torch.utils.data import DataLoader, random_split

HAS_RUN_FOLDER = True


class Module(toy.Module):
    def prepare_data(self):
        torch.save(torch.randn(100), "noise.pt")

    def setup(self, stage):
        self.trained, _ = random_split(toy.ALL, [0.5, 0.5])

    def train_dataloader(self):
        return DataLoader(self.trained, 16, shuffle=True)


def main():
    pl.seed_everything(0)
    toy.trainer().fit(module := Module())
    toy.meet()
    assert set(module.net.seen) <= set(module.trained)
    return sorted(module.trained)


def check(first, second, log):
    assert first == second and len(first) == toy.ROWS // 2


if __name__ == "__main__":
    toy.report(main())
