"""Predict the days, the bill, the traffic and the memory of a run before it is started.

Examples:
  dd-lightning estimate --parameters 8e9 --sites sites.yaml budget.tokens=160e9
  dd-lightning estimate --parameters 7e9 --step-s 5 network=three_continents
"""

from __future__ import annotations

import argparse

from dd_lightning.commands.parsing import OneLineParser, amount, count
from dd_lightning.lab.launch.configuration.site_settings import MONEY
from dd_lightning.lab.simulate import FleetParameters
from dd_lightning.lab.simulate.estimate_defaults import BATCH_TOKENS, DEFAULT_MEMORY_BYTES, MFU


def money(text: str) -> float:
    """Read `2.5` or `$2.5`."""
    return float(found[1] if (found := MONEY.fullmatch(text)) else text)


def make_parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="dd-lightning estimate", description=__doc__)
    add = parser.add_argument
    add("--learners", type=int, help="how many; the same as learners=N")
    add(
        "--parameters", type=amount, help="trainable elements, as 3B; default: of the task's module"
    )
    add("--sites", metavar="FILE", help="sites.yaml; if it names GPUs, the answer is a plan for "
        "budget.tokens")  # fmt: skip
    add("--config-dir", metavar="DIR", help="has your own network/NAME.yaml")
    add("--step-s", type=float, help="seconds of one inner step; default: from the sites' GPUs, "
        "else simulate.step_s under mode=simulate, else launcher.step_floor_s, else 1")  # fmt: skip
    add("--steps", type=count, help="of each learner, for the share of start and end; -1: a run "
        "without end; default: trainer.max_steps")  # fmt: skip
    add("--memory-gb", type=float, help="of the syncer's machine; default: "
        f"{DEFAULT_MEMORY_BYTES / 1e9:g}, and in a plan what it needs")  # fmt: skip
    add("--shards", type=int, help="syncers that share the model; default: the setting syncers")
    add("--merge-threads", type=int, help="of each syncer; default: the setting merge_threads")
    add("--learner-cores", type=int, help="that a learner's rank 0 has free for encoding and "
        "decoding; default: 1, and 2 in a plan")  # fmt: skip
    add("--device", choices=["cpu", "gpu"], help="on which learners train; default: gpu with "
        "--parameters, else cpu")  # fmt: skip
    add("--gpu-memory-gb", type=float, help="of one GPU; default: the setting gpu_memory_gb, or 80")
    add("--egress-price", type=money, help="of a GB that leaves a region, in any currency")
    add("--syncer-price", type=money, help="in a plan: of an hour of the syncers' machines")
    add("--batch-tokens", type=amount, help="in a plan: of one GPU in a step; default: the task's, "
        f"or {BATCH_TOKENS:,} with --parameters")  # fmt: skip
    add("--mfu", type=float, help=f"in a plan: the share of a GPU's peak speed; default: {MFU}")
    add("--details", action="store_true", help="after a plan, print the links and the syncer too")
    add("--chips", type=count, help="of the whole fleet: adds the goodput under failures")
    add("--mtbi-years", type=float, help="between failures of a chip; default: "
        f"{FleetParameters().mtbi_years:g}")  # fmt: skip
    add("--measure", action="store_true", help="time some merges on this machine, which should be "
        "like the syncer's: 20 s, and up to 4 GB")  # fmt: skip
    add("--json", action="store_true", help="print one JSON object")
    add("overrides", nargs="*", help="as for launch: network=us_eu learners=8 algorithm=paper ...")
    return parser
