"""Compares runs of M learners with plain Lightning: one learner, and one with M times the batch.

python scripts/benchmarks/compare_baselines.py RUN [RUN ...]    (folders of experiment=demo,
one for each seed)

It ends with 1 unless the runs have a clearly lower loss than the single learner.
"""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import yaml

from dd_lightning.experiment.training.task import build_data, build_module
from dd_lightning.experiment.training.validation import VALIDATION_LOSS, validation_trainer
from dd_lightning.records.summary import compare_bytes, format_bytes

KINDS = ("decoupled", "single learner", "M times the batch")
ENOUGH_SPREADS = 2.0  # between the mean loss of the runs and that of the single learner


@dataclass(frozen=True, slots=True)
class Baseline:
    """How a plain run ended: loss on the validation set that the run's evaluator uses."""

    loss: float
    steps: int
    parameters: int


def train_alone(values: Mapping[str, Any], batch_factor: int = 1) -> Baseline:
    """Train one model with plain Lightning, for the steps of one learner on all the data.

    Args:
        values: a run's resolved `config.yaml`.
        batch_factor: times the learners' batch size.
    """
    data = dict(values["task"]["data"])
    data["batch_size"] *= batch_factor
    values = {**values, "task": {**values["task"], "data": data}}
    pl.seed_everything(values["seed"], workers=True)
    module = build_module(values)
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    trainer = pl.Trainer(**values["trainer"] | quiet, devices=1)
    trainer.fit(module, datamodule=build_data(values))
    found = validation_trainer(values).validate(
        module, datamodule=build_data(values), verbose=False
    )[0]
    parameters = sum(parameter.numel() for parameter in module.parameters())
    return Baseline(found[VALIDATION_LOSS], trainer.global_step, parameters)


def measure(folder: Path) -> dict[str, Any]:
    """Losses and bytes of one run; the baselines are trained here, with the run's seed."""
    values = yaml.safe_load((folder / "config.yaml").read_text())
    summary = json.loads((folder / "summary.json").read_text())
    single = train_alone(values)
    large = train_alone(values, values["learners"])
    losses = (summary["loss"]["validation"], single.loss, large.loss)
    row = {"run": str(folder), "seed": values["seed"]}
    row |= {"loss": dict(zip(KINDS, losses, strict=True))}
    row |= {"bytes": compare_bytes(summary, single.parameters)}
    print(json.dumps(row), file=sys.stderr, flush=True)
    return row


def judge(runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Mean and spread (highest - lowest) of each kind, and how far the runs are below."""
    table = {}
    for kind in KINDS:
        losses = [run["loss"][kind] for run in runs]
        table[kind] = {"mean": statistics.mean(losses), "spread": max(losses) - min(losses)}
    ours = table[KINDS[0]]
    single = table[KINDS[1]]
    spread = max(ours["spread"], single["spread"])
    below = single["mean"] - ours["mean"]
    return {"loss": table, "below": below, "spreads": below / spread if spread else None}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runs", nargs="+", type=Path, metavar="RUN", help="a finished run's folder")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    runs = [measure(folder) for folder in arguments.runs]
    found = judge(runs)
    spreads = found["spreads"]
    if arguments.json:
        print(json.dumps({"runs": runs, **found}, indent=1))
    else:
        for kind, row in found["loss"].items():
            print(f"{kind:18} {row['mean']:.4f}  spread {row['spread']:.4f} of {len(runs)} seeds")
        distance = "one seed, so no spread" if spreads is None else f"{spreads:.1f} spreads"
        print(f"below the single learner by {found['below']:.4f} = {distance}")
        sent, other = (runs[0]["bytes"][key] for key in ("sent", "data_parallel"))
        print(f"sent {format_bytes(sent)}; data-parallel would have {format_bytes(other)}")
    return 0 if spreads is not None and spreads > ENOUGH_SPREADS else 1


if __name__ == "__main__":
    sys.exit(main())
