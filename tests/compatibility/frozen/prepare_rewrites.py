"""`prepare_data` writes anew a file that every batch reads, and a learner restarts."""

import os
import time
from pathlib import Path

import toy
from torch.utils.data import DataLoader

import dd_lightning

HAS_RUN_FOLDER = True


class Rows:
    def __len__(self):
        return len(self.read())

    def __getitem__(self, index):
        return self.read()[index]

    def read(self):
        rows = [int(row) for row in Path("rows.txt").read_text().split()]
        if rows != toy.ALL:
            Path("was read in part").touch()
        return rows


class Module(toy.Module):
    def prepare_data(self):
        with open("rows.txt", "w") as file:
            for row in toy.ALL:
                print(row, file=file, flush=True)
                time.sleep(0.003)

    def train_dataloader(self):
        return DataLoader(Rows(), 16, shuffle=True)

    def on_train_batch_end(self, *_):
        time.sleep(0.03)
        if toy.me() == 1 and not Path("crashed").exists():
            Path("crashed").touch()
            os._exit(toy.CRASHED)
        if toy.me() == 1:
            Path("is back").touch()

    def on_train_epoch_end(self):
        self.trainer.should_stop = Path("is back").exists()


def main():
    strategy = dd_lightning.DecoupledDiLoCoStrategy(takeover=True)
    toy.trainer(strategy=strategy, max_epochs=-1).fit(module := Module())
    return module.net.seen


def check(first, second, log):
    assert first and second and not Path("was read in part").exists()


if __name__ == "__main__":
    toy.report(main())
