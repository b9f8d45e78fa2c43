"""Measures what sites with thin links or slow machines add to a run.

The product runs in virtual time with its default algorithm. A small model stands in for a large
one, so losses are the small model's, and times are the large one's.

python scripts/studies/study_links.py --keep links.jsonl [--sizes 1B] [--arms quarter] [--seeds 1]
"""

from __future__ import annotations

import argparse
import atexit
import gc
import json
import logging
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import torch

from dd_lightning.algorithm.codecs import Int4Codec
from dd_lightning.lab.api import compose, simulate
from dd_lightning.lab.network.link import BITS_PER_BYTE
from dd_lightning.lab.simulate.stand_in import element_bytes
from dd_lightning.protocol.defaults.automatic import decide
from dd_lightning.records import read_tape
from dd_lightning.records.tape import TAPE
from dd_lightning.tasks.text.docstrings import GROUPS

SIZES = {"150M": (150e6, 0.3), "1B": (1e9, 1.0), "7B": (7e9, 5.0)}  # parameters, seconds a step
MODELS = {  # each has a tensor for every fragment
    "mlp": """task.module._target_=byte_mlp.ByteMLP ~task.module.gpt ~task.module.optimizer
    task.data.sequence_length=32 trainer.gradient_clip_val=null""",
    "gpt": """task.module.gpt.width=32 task.module.gpt.depth=3 task.module.gpt.heads=2
    task.module.optimizer.lr=8e-3""",
}
COMMON = """mode=simulate evaluate.every_s=1e6 checkpoint.every_s=1e6 algorithm.max_learners=4
simulate.distribution=normal simulate.jitter=0.05
trainer.log_every_n_steps=240 task.data.batch_size=4 task.data.validation_samples=1024
network=home network.name=sites network.links.default.loss=0 network.links.default.tcp=bbr
network.links.default.jitter_ms=0 network.links.default.rtt_ms=20
network.links.default.up_mbit_s=10000 network.links.default.down_mbit_s=10000"""
OWN_DATA = "task.data.split=group task.data.group_losses=true"
Row = dict[str, float]


@dataclass(frozen=True)
class Arm:
    """Four sites, of which the last `weak` have a thin link or a slow machine.

    Args:
        share: of the bandwidth that `int4` needs.
        is_up_only: the downlink stays good.
        mbit_s: up and down, in place of a share.
        has_own_data: each site has other sources of text.
    """

    weak: int = 2
    share: float | None = None
    is_up_only: bool = False
    mbit_s: tuple[float, float] | None = None
    speed: float = 1.0
    has_own_data: bool = False

    def overrides(self, needed_mbit_s: float) -> str:
        """Return the settings that make these sites weak."""
        if self.speed != 1:
            speeds = [1.0] * (4 - self.weak) + [self.speed] * self.weak
            return f"simulate.speeds=[{','.join(map(str, speeds))}]"
        up, down = self.mbit_s or ((self.share or 1) * needed_mbit_s,) * 2
        return " ".join(
            f"+network.links.home_{site}-cloud.{way}_mbit_s={rate:.1f}"
            for site in range(4 - self.weak, 4)
            for way, rate in (("up", up), ("down", down))
            if way == "up" or not self.is_up_only
        )


ARMS = {
    "half": Arm(share=1 / 2),
    "quarter": Arm(share=1 / 4),
    "eighth": Arm(share=1 / 8),
    "quarter_up": Arm(share=1 / 4, is_up_only=True),
    "eighth_up": Arm(share=1 / 8, is_up_only=True),
    "university": Arm(mbit_s=(100, 100)),
    "home": Arm(mbit_s=(30, 300)),
    "own_quarter": Arm(weak=1, share=1 / 4, has_own_data=True),
    "own_eighth": Arm(weak=1, share=1 / 8, has_own_data=True),
    "all_quarter": Arm(weak=4, share=1 / 4),
    "all_eighth": Arm(weak=4, share=1 / 8),
    "slow": Arm(speed=0.33),
}
COLUMNS = (
    *("model", "arm", "loss", "without them", "if they were good", "share of the gain"),
    *("worst seed", "time", "merged", "start, s"),
)
LEGEND = """
Losses are means over the seeds. The worst seed's loss and the longest time are relative to the run
without the weak sites (one good site, where all four are weak). Time counts from the common first
step; "start" is the wait before it. "Merged" is the lowest share of a weak site's tokens."""


def measure(command: str, folder: Path) -> Row:
    """Make the run with these arguments of `dd-lightning launch`, and return its figures."""
    began = time.process_time()
    config = compose(*command.split(), "hydra.mode=RUN")
    summary = simulate(config, folder)
    start_s = next(row for row in read_tape(folder / TAPE) if row.get("state") == "training")[
        "first_step_started_s"
    ]
    row = {"loss": summary["loss"]["validation"], "start_s": start_s}
    row |= {"seconds": summary["seconds"] - start_s, "cpu_s": time.process_time() - began}
    for name, learner in summary["per_learner"].items():
        row[f"merged_{name}"] = learner["tokens_merged"] / learner["tokens"]
    if config.task.data.group_losses:
        row["own_loss"] = summary["metrics"][f"validation_loss_group_{GROUPS[3]}"]
    return {name: round(value, 4) for name, value in row.items()}


class Runs:
    """Makes each run once, in a new folder below `folder`, and appends its figures to `file`."""

    def __init__(self, file: Path, folder: Path, seeds: Sequence[int]) -> None:
        self._file = file
        self._folder = folder
        self._seeds = seeds
        lines = file.read_text().splitlines() if file.exists() else []
        self._known = {row["launch"]: row["figures"] for row in map(json.loads, lines)}

    def __call__(self, name: str, settings: str) -> list[Row]:
        """Return the figures of these settings for each seed."""
        return [self._run(f"{name}-{seed}", f"{settings} seed={seed}") for seed in self._seeds]

    def _run(self, name: str, settings: str) -> Row:
        command = " ".join(settings.split())
        if command not in self._known:
            self._folder.mkdir(parents=True, exist_ok=True)
            folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self._folder))
            self._known[command] = figures = measure(command, folder)
            with self._file.open("a") as file:
                print(json.dumps({"name": name, "figures": figures, "launch": command}), file=file)
            print(name, figures, file=sys.stderr, flush=True)
        return dict(self._known[command])


def compare(runs: Runs, size: str, name: str, steps: int, extra: str) -> list[list[str]]:
    """Return an arm's rows of the table: one, and another for the loss on a site's own data."""
    arm = ARMS[name]
    (parameters, step_s) = SIZES[size]
    sync_every = decide({"outer": {}}, ["sync_every"], steps, 4)["sync_every"]
    needed = parameters * element_bytes(Int4Codec()) * BITS_PER_BYTE / (sync_every * step_s) / 1e6
    base = f"{COMMON} trainer.max_steps={steps} simulate.parameters={parameters:.0f}"
    base += f" simulate.step_s={step_s} {OWN_DATA if arm.has_own_data else ''} {extra}"
    without = runs(f"{size}-without", f"{base} learners={max(1, 4 - arm.weak)}")
    good = runs(f"{size}-good", f"{base} learners=4")
    rows = runs(f"{size}-{name}", f"{base} learners=4 {arm.overrides(needed)}")

    def worst(key: str) -> float:
        return max(row[key] / other[key] for row, other in zip(rows, without, strict=True))

    def losses(key: str) -> list[str]:
        means = its, high, low = [fmean(row[key] for row in of) for of in (rows, without, good)]
        gain = f"{(high - its) / (high - low):.0%}" if high > low else "no gain"
        return [*(f"{mean:.3f}" for mean in means), gain, f"{worst(key) - 1:+.1%}"]

    merged = min(row[f"merged_{site}"] for row in rows for site in range(4 - arm.weak, 4))
    rest = [f"{worst('seconds'):.3f}", f"{merged:.0%}", f"{rows[0]['start_s']:.0f}"]
    found = [[size, name, *losses("loss"), *rest]]
    if arm.has_own_data:
        found.append([size, f"{name}, on its data", *losses("own_loss"), "", "", ""])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, help="a file of results; they are not made again")
    parser.add_argument("--runs", type=Path, help="keep the runs' folders below this one")
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--model", choices=MODELS, default="mlp", help="gpt takes longer")
    parser.add_argument("--steps", type=int, default=720, help="below 720, H is 12 instead of 24")
    parser.add_argument("--set", default="", help="further settings of every run, in quotes")
    given = parser.parse_args()
    torch.set_num_threads(1)
    gc.freeze()  # the collector need not go through torch and Lightning again and again
    atexit.register(gc.unfreeze)  # or else Triton reports its frozen objects as leaks
    logging.getLogger("dd_lightning.learner.session").setLevel(logging.ERROR)  # "waiting for ..."
    print(f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        runs = Runs(given.keep or folder / "results.jsonl", given.runs or folder, given.seeds)
        for size in given.sizes:
            for name in given.arms:
                for cells in compare(
                    runs, size, name, given.steps, f"{MODELS[given.model]} {given.set}"
                ):
                    print(f"| {' | '.join(cells)} |", flush=True)
    print(LEGEND)


if __name__ == "__main__":
    main()
