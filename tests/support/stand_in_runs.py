"""Simulated runs of a tiny model, cheap to train, that stands in for a billion parameters."""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf
from torch.utils.data import DataLoader

from dd_lightning.experiment.settings.baseline import is_data_parallel
from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.experiment.training.task import check_task
from dd_lightning.lab.simulate.data_parallel import DataParallelRun
from dd_lightning.lab.simulate.run import SimulatedRun
from dd_lightning.records import read_tape
from dd_lightning.records.tape import SUMMARY, TAPE
from tests.simulated_runs import Silent

COMMON = "mode=simulate simulate.step_s=1 simulate.parameters=1e9 evaluate.every_s=1e6"
FAST = (10_000, 10_000)
Links = Sequence[tuple[float, float]]  # Mbit/s up and down, for each learner


class Vectors(pl.LightningModule):
    """Twelve tensors of very unequal sizes. The first `own` of them differ in every learner."""

    numbers = itertools.count()

    def __init__(self, own: int = 0) -> None:
        super().__init__()
        self.vectors = torch.nn.ParameterList(torch.zeros(n**3) for n in range(1, 13))
        for vector in self.vectors[:own]:
            vector.data += 1e-6 * next(self.numbers)

    def training_step(self, batch, _):
        return (torch.cat(list(self.vectors)) - batch.mean()).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3, fused=True)


class Numbers(pl.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.linspace(1, 2, 4096), 2, shuffle=True)

    def val_dataloader(self):
        return DataLoader(torch.ones(2), 2)


def settings_of(
    links: Links,
    overrides: str = "",
    own: int = 0,
    tcp: str = "none",
    rtts_ms: Sequence[float] = (),
    loss: float = 0.0,
    **network: Any,
) -> Settings:
    """Return the default settings, with a learner behind each link."""
    words = f"{COMMON} learners={len(links)} trainer.gradient_clip_val=null {overrides}".split()
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        values = OmegaConf.to_container(compose("config", words), resolve=True)
    module, data = ({"_target_": f"{__name__}.{name}"} for name in ("Vectors", "Numbers"))
    values["task"] = {"name": "vectors", "module": module | {"own": own}, "data": data}
    sites = [f"site_{index}" for index in range(len(links))]
    values["network"] = network | {
        "name": "sites",
        "regions": ["hub", *sites],
        "syncer_region": "hub",
        "learner_regions": sites,
        "links": {
            f"{site}-hub": {"up_mbit_s": up, "down_mbit_s": down, "rtt_ms": rtt}
            | {"tcp": tcp, "loss": loss}
            for site, (up, down), rtt in zip(
                sites, links, rtts_ms or [10] * len(links), strict=True
            )
        },
    }
    return check_settings(values)


@dataclass
class Played:
    summary: dict[str, Any]
    tape: list[dict[str, Any]]
    said: list[str]

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [row for row in self.tape if row["event"] == kind]

    @property
    def began_s(self) -> dict[str, float]:
        """When each learner began its first step."""
        return {row["learner"]: row["first_step_started_s"] for row in self.events("state")}


def play(settings: Settings, folder: Path) -> Played:
    """Make the run, which must end well."""
    kind, view = DataParallelRun if is_data_parallel(settings.values) else SimulatedRun, Silent()
    data = check_task(settings.values, settings.syncer.num_data_slots)
    outcome = kind(settings, folder, data, view, draw=False).execute()
    assert outcome.status == "finished" and not outcome.problems, outcome.problems
    summary = json.loads((folder / SUMMARY).read_text())
    return Played(summary, list(read_tape(folder / TAPE)), view.said)
