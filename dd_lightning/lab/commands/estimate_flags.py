"""Predict the duration, cost, bandwidth and memory of a run before you start it.

Examples:
  dd-lightning estimate --parameters 8e9 --sites sites.yaml budget.tokens=160e9
  dd-lightning estimate --parameters 7e9 --step-s 5 network=three_continents
"""

from __future__ import annotations

import argparse

from dd_lightning.commands.parsing import OneLineParser, amount, count
from dd_lightning.experiment.settings.site_settings import MONEY
from dd_lightning.lab.simulate.estimate_defaults import BATCH_TOKENS, DEFAULT_MEMORY_BYTES, MFU
from dd_lightning.lab.simulate.goodput import FleetParameters


def money(text: str) -> float:
    """Read `2.5` or `$2.5`."""
    match = MONEY.fullmatch(text)
    return float(match[1] if match else text)


def make_parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="dd-lightning estimate", description=__doc__)
    add = parser.add_argument
    add("--learners", type=int, help="Set the number of learners, as learners=N does.")
    add(
        "--parameters",
        type=amount,
        help="Give the number of trainable parameters, as in 3B (default: those of the "
        "task's model).",
    )
    add(
        "--sites",
        metavar="FILE",
        help="Read the sites from this YAML file. If it names their GPUs, the result is a "
        "plan with the time and cost of budget.tokens.",
    )
    add(
        "--config-dir",
        metavar="DIR",
        help="Also look in this folder for Hydra configs, such as your own network/NAME.yaml.",
    )
    add(
        "--step-s",
        type=float,
        help="Give the seconds of one training step. By default they follow from the sites' "
        "GPUs, from simulate.step_s under mode=simulate, or from launcher.step_floor_s; "
        "otherwise 1 is assumed.",
    )
    add(
        "--steps",
        type=count,
        help="Give the number of steps of each learner, or -1 for an endless run (default: "
        "trainer.max_steps).",
    )
    add(
        "--memory-gb",
        type=float,
        help="Give the memory of the syncer's machine (default: "
        f"{DEFAULT_MEMORY_BYTES / 1e9:g}, or in a plan as much as it needs).",
    )
    add(
        "--shards",
        type=int,
        help="Split the model over this many syncers (default: the setting syncers).",
    )
    add(
        "--merge-threads",
        type=int,
        help="Give each syncer this many threads (default: the setting merge_threads).",
    )
    add(
        "--learner-cores",
        type=int,
        help="Give the CPU cores that a learner's rank 0 has free for compression (default: "
        "1, or 2 in a plan).",
    )
    add(
        "--device",
        choices=["cpu", "gpu"],
        help="Say where the learners train (default: gpu with --parameters, otherwise cpu).",
    )
    add(
        "--gpu-memory-gb",
        type=float,
        help="Give the memory of one GPU (default: the setting gpu_memory_gb, or 80).",
    )
    add(
        "--egress-price",
        type=money,
        help="Give the price of a GB that leaves a region, in any currency.",
    )
    add(
        "--syncer-price",
        type=money,
        help="For a plan, give the hourly price of the syncers' machines.",
    )
    add(
        "--batch-tokens",
        type=amount,
        help="For a plan, give the tokens per GPU and step (default: the task's, or "
        f"{BATCH_TOKENS:,} with --parameters).",
    )
    add("--mfu", type=float, help=f"For a plan, give the model FLOPs utilization (default: {MFU}).")
    add(
        "--details",
        action="store_true",
        help="After a plan, also print the figures of the links and the syncer.",
    )
    add(
        "--chips",
        type=count,
        help="Also estimate the goodput under failures, for a fleet of this many chips.",
    )
    add(
        "--mtbi-years",
        type=float,
        help="Give the mean time between two failures of a chip (default: "
        f"{FleetParameters().mtbi_years:g}).",
    )
    add(
        "--measure",
        action="store_true",
        help="Time some merges on this machine, which should be like the syncer's. This "
        "takes 20 s and up to 4 GB.",
    )
    add("--json", action="store_true", help="Print the result as one JSON object.")
    add("overrides", nargs="*", help="Give settings as for `launch`, such as network=us_eu.")
    return parser
