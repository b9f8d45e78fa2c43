"""Does the default outer step lose to a shorter or a longer one anywhere?

python scripts/studies/study_outer_step.py --text input.txt [--cases muon] [--show]

The tasks are those of `study_tasks.py`. Each outer step gets its best inner learning rate on the
first seed, within sixteen times the task's. It also runs at the rate that is best for one machine,
with which users begin. Stored runs are not made again, so it can be interrupted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import study_tasks as tasks
import tuning
from benchmark_tables import NOT_RUN
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_rates import PLAIN, parser_of
from tuning import OUTER_MOMENTUM, OUTER_RATE

from dd_lightning.lab.report.study import markdown

RESULTS = tasks.RESULTS.with_name("outer_step_runs.jsonl")
SEEDS = (1, 2, 3)
OUTER_STEPS: dict[str, Overrides] = {
    "0.7 times the default": {OUTER_RATE: 0.7, OUTER_MOMENTUM: "auto"},
    "the default": {},
    "1.4 times the default": {OUTER_RATE: 1.4, OUTER_MOMENTUM: "auto"},
}


class Case(NamedTuple):
    """A task for four learners with AdamW, unless its `settings` say otherwise."""

    title: str
    task: tasks.Task
    settings: Overrides

    def run(self, arm: Overrides, rate: float, seed: int = SEEDS[0]) -> dict[str, object]:
        return {**self.task.run(tasks.LEARNERS, rate, seed), **self.settings, **arm}

    def best_rate(self, runs: StoredRuns, arm: Overrides) -> float | None:
        """Return the best inner learning rate on the first seed; None until it is stored."""
        trials = tuning.search(
            lambda point: runs.loss(self.run(arm, point["rate"])),
            {"rate": self.task.rate},
            space={"rate": [self.task.rate * 2.0**power for power in range(-4, 5)]},
        )
        return trials[0][1]["rate"] if trials else None


TEXT = replace(tasks.TASKS["text"], steps=480, rate=0.008)
OFTEN = {"algorithm.sync_every": 6, "algorithm.fragments": 6}  # for many merges in few steps
CASES = {
    "adamw": Case("AdamW", TEXT, {}),
    "muon": Case("Muon", TEXT, {"task.module.optimizer.kind": "muon"}),
    "large_batch": Case("eight times the batch", replace(TEXT, batch_size=32), {}),
    "sixteen": Case(
        "sixteen learners", replace(TEXT, steps=360, rate=0.016), OFTEN | {"learners": 16}
    ),
    "captions": Case("vision-language", replace(tasks.TASKS["captions"], steps=240), OFTEN),
    "fine_tuning": Case("short fine-tuning", replace(tasks.TASKS["lora"], rate=0.001), {}),
}


def _loss_cell(runs: StoredRuns, case: Case, arm: Overrides, rate: float | None) -> str:
    loss = runs.loss(case.run(arm, rate)) if rate else None
    return NOT_RUN if loss is None else f"{loss:.3f} ({rate:g})"


def grid(runs: StoredRuns, names: Sequence[str] = tuple(CASES)) -> str:
    """Return the first seed's loss under each outer step, with the inner rate in brackets."""
    rows = []
    for case in (CASES[name] for name in names):
        one_machines_rate = case.best_rate(runs, PLAIN)
        tuned = {"case": case.title, "inner rate": "its best"}
        untuned = {"case": "", "inner rate": "one machine's"}
        for title, arm in OUTER_STEPS.items():
            tuned[title] = _loss_cell(runs, case, arm, case.best_rate(runs, arm))
            untuned[title] = _loss_cell(runs, case, arm, one_machines_rate)
        rows += [tuned, untuned]
    return markdown(rows)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    tasks.add_data_options(parser)
    given = parser.parse_args()
    if not given.show and "fine_tuning" in given.cases:
        tasks.prepare(tasks.TEXTS, tasks.write_texts, given.text)
    if not given.show and "captions" in given.cases:
        tasks.prepare(tasks.PAIRS, tasks.write_pairs, given.photos)
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    print(grid(runs, given.cases))


if __name__ == "__main__":
    main()
