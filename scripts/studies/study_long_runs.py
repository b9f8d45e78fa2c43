"""How close do learners come to data-parallel training in a run of a realistic length?

python scripts/studies/study_long_runs.py [--arms default paper] [--seeds 1 2] [--show] [--publish]

The benchmark's task is trained for 3,840 steps, with a merge every 24. A run of four learners takes
a core about ten minutes. Stored runs are not made again; give another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd
import tuning
from benchmark_tables import (
    ABLATIONS_PAGE,
    NOT_RUN,
    RESULTS_PAGE,
    one_machine_in,
    publish,
    seeds_cell,
)
from stored_runs import Overrides, StoredRuns
from study_heuristics import CONDITIONS, HEURISTICS, WITHOUT, PatchedRuns
from study_rates import parser_of
from study_speed_up import BATCH_SIZE, COMMON
from tuning import LOW_DECAY, MUON_MOMENTUM, OUTER_MOMENTUM, OUTER_RATE, RATE

from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("long_runs.jsonl")
SEEDS = (1, 2, 3)
TASK: dict[str, object] = {**COMMON, "trainer.max_steps": 3840, RATE: 0.008}
ADAMW = TASK | {"task.module.optimizer.warmup_steps": 200}
MUON = TASK | LOW_DECAY | {MUON_MOMENTUM: 0.95}  # as the benchmark has tuned them for one machine


class Arm(NamedTuple):
    """One row of a table.

    Attributes:
        beside: the arm that it is compared with, seed by seed.
    """

    title: str
    settings: Overrides
    beside: str | None = None


_ALONE = ADAMW | {"method": "data_parallel", "learners": 1}
_IN_BENCHMARK = {"method": "one_machine_8x"}  # whose runs the short benchmark stores
_ALL_IN_ONE = {"learners": 1, "task.data.batch_size": 4 * BATCH_SIZE}
_DEFAULT = ADAMW | {"method": "decoupled"}
_PAPER = ADAMW | {"method": "paper", "algorithm.sync_every": 24, "algorithm.fragments": 24}
_PAPER |= {OUTER_RATE: 0.45, OUTER_MOMENTUM: 0.75}
_DILOCOS_STEP = {OUTER_RATE: 0.7, OUTER_MOMENTUM: 0.9}
_HOMES = {"learners": 3, **CONDITIONS["home_links"], "simulate.step_s": 0.05}
_SLOW = _DEFAULT | {"learners": 2, "simulate.speeds": "[1,0.33]"}
_LATE = _DEFAULT | {"learners": 2, **CONDITIONS["late_merges"]}
METHODS = {
    "alone": Arm("AdamW, one machine", _ALONE, "data_parallel"),
    "paper": Arm("AdamW, four learners under `paper`", _PAPER, "data_parallel"),
    "default": Arm("AdamW, four learners by default", _DEFAULT, "data_parallel"),
    "data_parallel": Arm("AdamW, data-parallel on four", _ALONE | _ALL_IN_ONE),
    "alone_muon": Arm(
        "Muon, one machine (the benchmark's stored runs)", _IN_BENCHMARK, "data_parallel_muon"
    ),
    "default_muon": Arm(
        "Muon, four learners by default", MUON | {"method": "decoupled_muon"}, "data_parallel_muon"
    ),
    "data_parallel_muon": Arm(
        "Muon, data-parallel on four", MUON | {"method": "data_parallel_muon"} | _ALL_IN_ONE
    ),
}
CHANGES = {
    "h_96": Arm("H 96 in place of 24", _DEFAULT | {"algorithm.sync_every": 96}, "default"),
    "whitening": Arm(
        "an outer momentum of 0.9 in place of whitening",
        {**_DEFAULT, **HEURISTICS["whitening"].settings, **_DILOCOS_STEP},
        "default",
    ),
    "outer_step": Arm(
        "no `outer_step`", {**_DEFAULT, **HEURISTICS["outer_step"].settings}, "default"
    ),
    "slow_machine": Arm("two learners, one at a third of the speed", _SLOW, "alone"),
    "head_start": Arm("no `head_start`", _SLOW | {WITHOUT: "head_start"}, "slow_machine"),
    "late_merges": Arm("two learners with a round trip of eight steps", _LATE, "alone"),
    "late_apply": Arm(
        "no `late_apply`", {**_LATE, **HEURISTICS["late_apply"].settings}, "late_merges"
    ),
    "home_links": Arm("three learners on home links", _DEFAULT | _HOMES, "alone"),
}
ARMS = METHODS | CHANGES


def losses_of(runs: StoredRuns, name: str, seeds: Collection[int] = SEEDS) -> pd.Series:
    """Return an arm's loss for each seed whose run is stored or made."""
    if (settings := ARMS[name].settings) is not _IN_BENCHMARK:
        return runs.by_seed(settings, seeds)
    alone = one_machine_in(benchmark_file())
    alone = alone[(alone.method == settings["method"]) & alone.seed.isin(seeds)]
    return alone.set_index("seed").validation_loss


def gap_cell(losses: pd.Series, others: pd.Series) -> str:
    """Return how far the first losses are above the others of the same seeds, and the worst gap."""
    if (gaps := 100 * (losses / others - 1).dropna()).empty:
        return NOT_RUN
    worst = f"at worst {gaps.max():+.1f} %" if len(gaps) > 1 else "one seed"
    return f"{gaps.mean():+.1f} % ({worst})"


def table(runs: StoredRuns, names: Collection[str], seeds: Sequence[int] = SEEDS) -> str:
    """Return a row for each arm, beside the arm that it is compared with."""
    rows = []
    for name in names:
        arm = ARMS[name]
        losses = losses_of(runs, name, seeds)
        gap = gap_cell(losses, losses_of(runs, arm.beside, seeds)) if arm.beside else ""
        row = {"arm": f"`{name}`", "run": arm.title, "loss": seeds_cell(losses)}
        rows.append(row | {"beside": f"`{arm.beside}`" if arm.beside else "", "gap": gap})
    return markdown(rows)


def published(folder: Path = RESULTS.parent) -> dict[tuple[Path, str], str]:
    """Return the manual's tables, by their page and their mark on it."""
    runs = StoredRuns(folder / RESULTS.name, trains=False)
    return {
        (RESULTS_PAGE, "long runs"): table(runs, METHODS),
        (ABLATIONS_PAGE, "changes"): table(runs, CHANGES),
    }


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--publish", action="store_true", help="write the tables into the manual")
    given = parser.parse_args()
    runs = PatchedRuns(given.folder / RESULTS.name, trains=not given.show)
    print(table(runs, given.arms, given.seeds))
    if given.publish:
        publish(published(given.folder))


if __name__ == "__main__":
    main()
