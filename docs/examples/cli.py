"""A LightningCLI program, which takes the strategy as an argument."""

from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringDataModule, DemoModel
from torch.utils.data import DataLoader


class Data(BoringDataModule):
    def train_dataloader(self):
        return DataLoader(self.random_train, shuffle=True)


if __name__ == "__main__":
    LightningCLI(DemoModel, Data, save_config_callback=None)
