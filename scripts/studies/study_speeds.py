"""What slow, late and borrowed learners do to a run's time and loss, for docs/results.

The product in virtual time, with its default algorithm and a cosine schedule.

python scripts/studies/study_speeds.py [--keep FILE]
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

from run_studies import write_between
from stored_runs import summary_of

SEEDS = (1, 2, 3)
COMMON = "mode=simulate evaluate.every_s=1000 checkpoint.every_s=1000 simulate.step_s=0.05 "
COMMON += "simulate.distribution=normal simulate.jitter=0.05"
TEXT = "task.data.batch_size=4 task.module.gpt.width=32 task.module.gpt.depth=1 "
TEXT += "task.module.gpt.heads=2 task.module.optimizer.lr=6e-3"
TASKS = {  # steps, settings
    "text, AdamW": (720, f"{TEXT} task.module.optimizer.kind=adamw"),
    "text, Muon": (360, f"{TEXT} task.module.optimizer.kind=muon"),
    "digits, AdamW": (240, "task=vision task.data.batch_size=4 task.module.vit.depth=1"),
}
ADDED = {  # the learners without the added ones, and the settings with them
    "3 + 1 slow": (3, "learners=4 simulate.speeds=[1,1,1,0.33]"),
    "2 + 2 slow": (2, "learners=4 simulate.speeds=[1,1,0.33,0.33]"),
    "3 + 1 late": (3, "learners=4 simulate.joins={3:LATE}"),
}
PAPER = {4: 1.0, 5: 0.90, 6: 0.83, 8: 0.75, 16: 0.62}  # Table 4: time, by the most learners
BORROWED = "learners=4 algorithm.max_learners=16 trainer.max_steps=400 budget.tokens=375000"
Rows = list[dict[str, float]]  # one for each seed


def measure(command: str) -> dict[str, float]:
    """Return a run's seconds and loss, and the merged share of its last learner's tokens."""
    summary = summary_of(command)
    last = summary["per_learner"][max(summary["per_learner"], key=int)]
    share = last["tokens_merged"] / last["tokens"]
    return {"seconds": summary["seconds"], "loss": summary["loss"]["validation"], "share": share}


def ratios(rows: Rows, base: Rows, name: str) -> list[float]:
    """Return a measure relative to that of `base`, seed by seed."""
    return [row[name] / other[name] for row, other in zip(rows, base, strict=True)]


def loss_change(rows: Rows, base: Rows) -> str:
    """Return the mean loss, its mean change and that of the worst seed, as cells of a table."""
    changes = [100 * (ratio - 1) for ratio in ratios(rows, base, "loss")]
    loss = fmean(row["loss"] for row in rows)
    return f"{loss:.3f} | {fmean(changes):+.1f} % | {max(changes):+.1f} %"


def stragglers(runs: Callable[[str], Rows]) -> list[str]:
    """Return the table of runs with slow or late learners, beside the runs without them."""
    lines = ["| task | learners | time | loss | change | worst seed | its tokens merged |"]
    lines.append("|---" * 7 + "|")
    for task, (steps, settings) in TASKS.items():
        settings += f" trainer.max_steps={steps} algorithm.max_learners=4"  # the same data slots
        for name, (alone, added) in ADDED.items():
            base = runs(f"{settings} learners={alone}")
            rows = runs(f"{settings} {added.replace('LATE', f'{0.6 * 0.05 * steps:g}')}")
            time = max(ratios(rows, base, "seconds"))
            share = min(row["share"] for row in rows)
            cells = f"{time:.2f} | {loss_change(rows, base)} | {100 * share:.0f} %"
            lines.append(f"| {task}, {steps} steps | {name} | {cells} |")
    return lines


def borrowed(runs: Callable[[str], Rows]) -> list[str]:
    """Return the table of runs that get more learners for the second half of their tokens."""
    lines = ["| learners | time | the paper's | loss | change | worst seed |", "|---" * 6 + "|"]
    base: Rows = []
    for learners, published in PAPER.items():
        joins = ",".join(f"{learner}:10" for learner in range(4, learners))
        rows = runs(f"{TEXT} {BORROWED} simulate.joins={{{joins}}}")
        base = base or rows
        time = fmean(ratios(rows, base, "seconds"))
        lines.append(f"| {learners} | {time:.2f} | {published:.2f} | {loss_change(rows, base)} |")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keep", type=Path, help="a file of results; they are not made again")
    file = parser.parse_args().keep
    known = json.loads(file.read_text()) if file and file.exists() else {}

    def runs(settings: str) -> Rows:
        commands = [f"{COMMON} {settings} seed={seed}" for seed in SEEDS]
        for command in (command for command in commands if command not in known):
            known[command] = measure(command)
            if file:
                file.write_text(json.dumps(known, indent=0))
        return [known[command] for command in commands]

    write_between("stragglers", [*stragglers(runs), ""])
    write_between("borrowed", [*borrowed(runs), ""])


if __name__ == "__main__":
    main()
