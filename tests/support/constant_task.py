"""A task whose right result is known: a constant that is fitted to the targets of its data."""

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from dd_lightning.lab.api import compose, launch

TASK = f"""
name: constant
module: {{_target_: {__name__}.Constant, lr: 0.003}}
data: {{_target_: {__name__}.Targets, path: 0, batch_size: 4}}
"""
STEPS = []  # of all learners of this process: the run's step, the rate, and the batch


class Constant(pl.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.lr = lr
        self.first = torch.nn.Parameter(torch.zeros(1))
        self.second = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, _):
        step = getattr(self.trainer.strategy, "schedule_step", self.global_step)
        if not getattr(self.trainer.strategy, "is_idle", False):
            STEPS.append((step, self.trainer.optimizers[0].param_groups[0]["lr"], batch))
        return (self.first + self.second - batch).square().mean()

    def validation_step(self, batch, _):
        self.log("val_loss", (self.first + self.second - batch).square().mean())
        self.log("value", self.first + self.second)

    def test_step(self, batch, _):
        self.log("test_loss", (self.first + self.second - batch).square().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


class Targets(pl.LightningDataModule):
    """Every target is the number `path`. The test set's is 5."""

    def __init__(self, path, batch_size):
        super().__init__()
        self.target = float(path)
        self.batch_size = batch_size

    def train_dataloader(self):
        return DataLoader(torch.full((4096,), self.target), self.batch_size)

    def val_dataloader(self):
        return DataLoader(torch.full((4,), self.target), 4)

    def test_dataloader(self):
        return DataLoader(torch.full((4,), 5.0), 4)


def simulate(folder, *words, name="run"):
    """Simulate the task in `folder`/`name`, and return that folder."""
    (folder / "conf" / "task").mkdir(parents=True, exist_ok=True)
    (folder / "conf" / "task" / "constant.yaml").write_text(TASK)
    STEPS.clear()
    common = "task=constant mode=simulate learners=2 evaluate.points=0 trainer.gradient_clip_val=0"
    config = compose(*common.split(), *words, config_dir=folder / "conf")
    return launch(config, folder / name)
