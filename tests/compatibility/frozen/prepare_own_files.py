"""Each copy prepares the files that its config object or its id names, with "each"."""

import argparse
from pathlib import Path

import lightning.pytorch as pl
import toy

HAS_RUN_FOLDER = True


class Data(pl.LightningDataModule):
    def prepare_data(self):
        Path(self.config.file).touch()

    def train_dataloader(self):
        return toy.loader()


class Module(toy.Module):
    def prepare_data(self):
        Path(f"words-{toy.me()}").touch()


def main():
    (data := Data()).config = argparse.Namespace(file=f"text-{toy.me()}")
    strategy = toy.dd_lightning.DecoupledDiLoCoStrategy(data="seed", prepare_data="each")
    toy.trainer(strategy=strategy).fit(Module(), data)
    toy.meet()


def check(first, second, log):
    assert len([*Path().glob("text-?"), *Path().glob("words-?")]) == 4


if __name__ == "__main__":
    toy.report(main())
