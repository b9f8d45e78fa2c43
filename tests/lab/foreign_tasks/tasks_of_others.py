"""Small tasks in the styles of other projects. They import nothing of dd_lightning.

The last tensor of a batch holds the numbers of its samples.
"""

import json
import time
from pathlib import Path

import lightning as L
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)
from torchmetrics import MaxMetric, MeanMetric
from torchmetrics.classification import Accuracy


def points(count=96, seed=0):
    x = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] > x[:, 1]).long(), torch.arange(count))


class StartTogether(L.Callback):
    """Keeps the first eight batches level with those of the process in the neighbouring folder.

    It waits after a batch. Before the first one, a learner has not yet offered its weights.
    """

    batches = 0

    def on_train_batch_end(self, trainer, *_):
        self.batches = min(self.batches + 1, 8)
        mark = Path(trainer.default_root_dir, f"batch-{self.batches}")
        mark.touch()
        deadline = time.monotonic() + 120
        while len(list(mark.parents[1].glob(f"*/{mark.name}"))) < 2:
            assert time.monotonic() < deadline
            time.sleep(0.02)


class Diary(L.Callback):
    """Writes down a Trainer's hooks, samples, learning rates and last weights."""

    def __init__(self):
        self.hooks, self.samples, self.rates, self.scores = [], [], [], []
        for name in dir(L.Callback):
            is_noted = name.startswith("on_") and "checkpoint" not in name
            if is_noted and name not in vars(Diary):
                setattr(self, name, lambda *_, name=name, **__: self.hooks.append(name))

    def on_train_batch_start(self, trainer, module, batch, index):
        self.hooks.append(f"epoch {trainer.current_epoch} batch {index} step {trainer.global_step}")
        self.samples.append((batch["a"] if isinstance(batch, dict) else batch)[-1].tolist())
        self.rates.append(trainer.optimizers[0].param_groups[0]["lr"])

    def on_validation_end(self, trainer, module):
        metrics = sorted(trainer.callback_metrics.items())
        self.scores += [float(value) for name, value in metrics if name.startswith("val")]

    def on_fit_end(self, trainer, module):
        found = {name: getattr(self, name) for name in ("hooks", "samples", "rates", "scores")}
        tensors = [tensor.flatten().float() for tensor in module.state_dict().values()]
        found["weights"] = torch.cat(tensors).tolist()
        Path(trainer.default_root_dir).mkdir(parents=True, exist_ok=True)
        Path(trainer.default_root_dir, "diary.json").write_text(json.dumps(found))


class Points(L.LightningDataModule):
    def __init__(self, order="shuffled"):
        super().__init__()
        self.save_hyperparameters(logger=False)

    def prepare_data(self):
        if not Path("points.pt").exists():
            torch.save(points().tensors, "points.pt")

    def setup(self, stage=None):
        self.rows = TensorDataset(*torch.load("points.pt"))

    def train_dataloader(self):
        options = {
            "shuffled": {"shuffle": True},
            "seeded": {"shuffle": True, "generator": torch.Generator().manual_seed(42)},
            "fixed": {},
            "weighted": {"sampler": WeightedRandomSampler(range(1, 97), 96, replacement=False)},
        }
        return DataLoader(self.rows, 8, **options[self.hparams.order])

    def val_dataloader(self):
        return DataLoader(points(32, seed=1), 8)


class Template(L.LightningModule):
    """Gets its network, optimizer and scheduler from Hydra, and logs with torchmetrics."""

    def __init__(self, net, optimizer, scheduler):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.net = net
        self.mean_loss, self.best = MeanMetric(), MaxMetric()
        self.accuracy = Accuracy(task="multiclass", num_classes=2)

    def training_step(self, batch, batch_idx):
        loss = F.cross_entropy(self.net(batch[0]), batch[1])
        self.log("train/loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        self.mean_loss(F.cross_entropy(logits, batch[1]))
        self.accuracy(logits, batch[1])
        self.log_dict({"val/loss": self.mean_loss, "val/acc": self.accuracy}, prog_bar=True)

    def on_validation_epoch_end(self):
        self.best(self.accuracy.compute())
        self.log("val/acc_best", self.best.compute(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = self.hparams.optimizer(params=self.trainer.model.parameters())
        schedule = {"scheduler": self.hparams.scheduler(optimizer=optimizer), "monitor": "val/loss"}
        return {"optimizer": optimizer, "lr_scheduler": schedule}


class Plain(L.LightningModule):
    """Has dropout, batch norm, an unused layer and a scheduler that counts epochs."""

    def __init__(self, logs="val_loss"):
        super().__init__()
        self.logs = logs
        self.net = nn.Sequential(
            nn.BatchNorm1d(6), nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 2)
        )
        self.unused = nn.Linear(2, 2)

    def training_step(self, batch):
        parts = batch.values() if isinstance(batch, dict) else [batch]
        return {"loss": sum(F.cross_entropy(self.net(x), y) for x, y, _ in parts)}

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        self.log(self.logs, F.cross_entropy(self.net(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.2, momentum=0.5, weight_decay=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)]


class SplitForFit(L.LightningDataModule):
    """Splits without a seed of its own, and only for the stage `fit`."""

    def setup(self, stage):
        if stage == "fit":
            self.features = 6
            self.train_rows, self.held_out = random_split(points(128), [96, 32])

    def train_dataloader(self):
        return DataLoader(self.train_rows, 8, shuffle=True)

    def val_dataloader(self):
        with open("held_out.txt", "a") as file:
            print(*self.held_out.indices, file=file)
        return DataLoader(self.held_out, 8)


class LateLayers(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 2)

    def setup(self, stage):
        self.body = nn.Linear(self.trainer.datamodule.features, 8)

    def training_step(self, batch, batch_idx):
        return F.cross_entropy(self.head(self.body(batch[0])), batch[1])

    def validation_step(self, batch, batch_idx):
        self.log("valid_loss", self.training_step(batch, batch_idx), on_step=True, on_epoch=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)
        return [optimizer], [{"scheduler": cycle, "interval": "step"}]


class Stream(IterableDataset):
    def __init__(self, by_rank):
        self.by_rank = by_rank

    def __iter__(self):
        rows = list(points())
        if self.by_rank and dist.is_initialized():
            rows = rows[dist.get_rank() :: dist.get_world_size()]
        yield from rows


class Streamed(L.LightningDataModule):
    def __init__(self, by_rank=True, workers=0):
        super().__init__()
        self.by_rank, self.workers = by_rank, workers

    def train_dataloader(self):
        return DataLoader(Stream(self.by_rank), 8, num_workers=self.workers)

    def val_dataloader(self):
        return DataLoader(points(32, seed=1), 8)


class UnequalSlots(Streamed):
    """Slot 1 is half as long as slot 0. Each is also divided among a learner's ranks."""

    def __init__(self, data_slot=0, num_data_slots=1):
        super().__init__()
        self.rows = list(points())[64:] if data_slot else list(points())[:64]

    def train_dataloader(self):
        return DataLoader(self.rows[self.trainer.global_rank :: self.trainer.world_size], 8)


class TwoLoaders(L.LightningDataModule):
    def train_dataloader(self):
        return {"a": DataLoader(points(), 8, shuffle=True), "b": DataLoader(points(seed=2), 8)}

    def val_dataloader(self):
        return [DataLoader(points(32, seed), 8) for seed in (1, 3)]


class Adversarial(L.LightningModule):
    """Steps two optimizers itself, and returns no loss."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.critic = nn.Linear(6, 6), nn.Linear(6, 1)

    def training_step(self, batch):
        x = batch[0]
        for optimizer, sign in zip(self.optimizers(), (-1, 1), strict=True):
            self.toggle_optimizer(optimizer)
            made = self.generator(x + 0.1 * torch.randn_like(x))
            score = F.softplus(sign * (self.critic(made) - self.critic(x))).mean()
            optimizer.zero_grad()
            self.manual_backward(score + F.mse_loss(made, x))
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def validation_step(self, batch):
        self.log("reconstruction", F.mse_loss(self.generator(batch[0]), batch[0]))

    def configure_optimizers(self):
        return [torch.optim.SGD(net.parameters(), lr=0.2) for net in (self.generator, self.critic)]


class Contrastive(L.LightningModule):
    """Reads its settings as attributes, and contrasts with the samples of all ranks."""

    def __init__(self, cfg):
        super().__init__()
        self.left, self.right = nn.Linear(6, cfg.width), nn.Linear(6, cfg.width)

    def training_step(self, batch):
        x = batch[0]
        keys = self.all_gather(self.right(x), sync_grads=True).flatten(0, -2)
        labels = torch.arange(len(x), device=x.device) + len(x) * self.global_rank
        return F.cross_entropy(self.left(x) @ keys.T, labels)

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.2)


class LoneBarrier(L.Callback):
    def on_train_epoch_end(self, trainer, module):
        if trainer.is_global_zero:
            trainer.strategy.barrier()


class Buckets:
    def __len__(self):
        return 12

    def __iter__(self):
        return iter(torch.randperm(96).view(12, 8).tolist())


class Bucketed(Streamed):
    """Has a batch sampler into which Lightning cannot put a `DistributedSampler`."""

    def train_dataloader(self):
        return DataLoader(points(), batch_sampler=Buckets())


class ValidatedLater(Streamed):
    """Has no held-out samples during a fit."""

    def setup(self, stage):
        if stage == "validate":
            self.held_out = points(32, seed=1)

    def val_dataloader(self):
        return DataLoader(self.held_out, 8)


class Patient(Plain):
    """Lowers its rate when the training loss stalls."""

    def on_train_batch_end(self, outputs, *_):
        self.log("last_loss", outputs["loss"])

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "last_loss"}
