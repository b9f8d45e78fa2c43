"""Bytes and loss of four learners in 4 bits, beside an all-reduce of float32 at every step.

python scripts/studies/compare_bytes.py [--seeds 1 2 3] [--steps 4800] [--folder runs/bytes]

A GPT of 0.9 million parameters makes 4800 steps with H = 24: in smaller or shorter runs reports and
the first weights count for more. Learning rates are chosen as by `compare_optimizers.py`, in short
runs. With one seed it takes an hour; runs that have finished are not made again.
"""

from __future__ import annotations

import argparse
import json
import statistics
from pathlib import Path

from compare_optimizers import Row

STEPS = 4800
TUNING_STEPS = 240
TASK = (
    "task.module.gpt.width=192",
    "task.module.gpt.depth=2",
    "task.module.gpt.heads=4",
    "task.module.optimizer.schedule=cosine",
    "task.data.batch_size=2",
)
ROWS = (("data_parallel", "adamw"), ("data_parallel", "muon"), ("decoupled", "muon"))


def row_of(arm: str, optimizer: str, steps: int, folder: Path) -> Row:
    """Short runs merge as rarely as the long ones."""
    changed = (*TASK, f"trainer.max_steps={steps}")
    if arm == "decoupled":
        changed += ("algorithm.sync_every=24", "algorithm.fragments=24")
    return Row("compare_text", arm, optimizer, folder / str(steps), changed)


def megabytes(row: Row) -> float:
    """That crossed the network in a run, each once: in a ring one learner's way up is another's way
    down."""
    ways = ("up", "down") if row.arm == "decoupled" else ("up",)
    files = (row.folder / row.experiment).glob(f"{row.arm}_{row.optimizer}/*/summary.json")
    each = [json.loads(file.read_text())["bytes"] for file in files]
    return statistics.mean(sum(sent[way] for way in ways) for sent in each) / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--folder", type=Path, default=Path("runs/bytes"))
    arguments = parser.parse_args()
    print("| | learning rate | loss | MB | times fewer |\n|---|---|---|---|---|", flush=True)
    base = 0.0
    for arm, optimizer in ROWS:
        factor = row_of(arm, optimizer, TUNING_STEPS, arguments.folder).tuned()
        row = row_of(arm, optimizer, arguments.steps, arguments.folder)
        loss = statistics.mean(row.run(factor, seed, "report")[0] for seed in arguments.seeds)
        sent = megabytes(row)
        base = base or sent
        print(
            f"| {arm}, {optimizer} | × {factor:g} | {loss:.4f} | {sent:.0f} | {base / sent:.1f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
