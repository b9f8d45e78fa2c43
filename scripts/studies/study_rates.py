"""Are learners with default settings ever worse than one plain Trainer of as many steps?

python scripts/studies/study_rates.py [--tasks text images tabular] [--seeds 1 2 3] [--show]

Every learner runs the plain Trainer's script, with its batch size and its rate. The good rate is
the plain Trainer's best on a seed that no table uses. Stored runs are not made again, so the study
can be interrupted; give another --folder to repeat them.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from stored_runs import Overrides, StoredRuns

from dd_lightning.lab.report import study

RESULTS = Path(__file__).resolve().parents[2] / "docs" / "results" / "merge_runs.jsonl"
STEPS = 180
TUNING_SEED = 11
RATES = (0.004, 0.008, 0.016, 0.032, 0.064)
DIVISORS = (1, 32)
PLAIN: Overrides = {"learners": 1, "algorithm": "data_parallel"}  # one Trainer, and no syncer
ARMS: dict[str, Overrides] = {
    "one plain Trainer": PLAIN,
    "2 learners": {"learners": 2},
}


@dataclass(frozen=True)
class Task:
    """The settings of a model and its data, and the name of its learning rate."""

    settings: Overrides
    rate_key: str = "task.module.optimizer.lr"

    def at(self, rate: float) -> dict[str, object]:
        """Return the settings of a run at this learning rate."""
        common = {"mode": "simulate", "evaluate.every_s": 9999, "trainer.max_steps": STEPS}
        return {**common, **self.settings, self.rate_key: rate}

    def good_rate(self, runs: StoredRuns) -> float:
        """Return the rate at which the plain Trainer ends lowest."""
        tuning = {**PLAIN, "seed": TUNING_SEED}
        return min(RATES, key=lambda rate: runs.loss(self.at(rate) | tuning) or float("inf"))


TASKS = {
    "text": Task(
        {
            "task.data.source": "sotu",
            "task.data.sequence_length": 32,
            "task.data.batch_size": 4,
            "task.module.gpt.width": 32,
            "task.module.gpt.depth": 1,
            "task.module.gpt.heads": 2,
        }
    ),
    "images": Task(
        {
            "task": "vision",
            "task.module.vit.width": 32,
            "task.module.vit.depth": 1,
            "task.module.vit.patch": 4,
        }
    ),
    "tabular": Task(
        {
            "~task": "text",
            "+task.name": "tabular",
            "+task.module._target_": "tabular_task.TabularModule",
            "+task.data._target_": "tabular_task.TabularData",
            "+task.data.seed": "${seed}",
        },
        "+task.module.lr",
    ),
}


def losses(runs: StoredRuns, settings: Overrides, seeds: Sequence[int]) -> str:
    """Return a table's cell with the loss of each seed."""
    found = (runs.loss({**settings, "seed": seed}) for seed in seeds)
    return ", ".join(f"{loss:.3f}" for loss in found if loss is not None) or "not run"


def markdown(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return the cells as a Markdown table."""
    return study.markdown([dict(zip(head, row, strict=True)) for row in rows]).rstrip()


def table(runs: StoredRuns, names: Sequence[str], seeds: Sequence[int]) -> str:
    """Return the losses of every arm, with a row for each task and rate."""
    rows = []
    for name in names:
        task = TASKS[name]
        good = task.good_rate(runs)
        for divisor in DIVISORS:
            given = task.at(good / divisor)
            cells = [losses(runs, {**given, **arm}, seeds) for arm in ARMS.values()]
            rows.append([name, f"{good:g}" if divisor == 1 else f"1/{divisor} of it", *cells])
    return markdown(["task", "rate", *ARMS], rows)


def parser_of(description: str | None, seeds: Sequence[int]) -> argparse.ArgumentParser:
    """Return a parser with the options that this study shares with `study_merges.py`."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--show", action="store_true", help="run nothing, and show what is stored")
    parser.add_argument("--seeds", type=int, nargs="+", default=seeds)
    parser.add_argument("--folder", type=Path, default=RESULTS.parent, help="of the results file")
    return parser


def main() -> None:
    parser = parser_of(__doc__, [1, 2, 3])
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    options = parser.parse_args()
    runs = StoredRuns(options.folder / RESULTS.name, trains=not options.show)
    print(table(runs, options.tasks, options.seeds))


if __name__ == "__main__":
    main()
