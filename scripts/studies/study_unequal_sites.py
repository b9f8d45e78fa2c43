"""What do small sites add to a large one, and how should the syncer weigh them?

python scripts/studies/study_unequal_sites.py [--arms default paper_weights] [--seeds 1 2] [--show]

The sites train the benchmark's task for 1,920 steps of Muon. Stored runs are not made again; give
another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pandas as pd
import tuning
from benchmark_tables import ABLATIONS_PAGE, publish, spread_cell
from stored_runs import Overrides, StoredRuns, TimedRuns
from study_rates import parser_of
from study_speed_up import COMMON
from tuning import LOW_DECAY, MUON_MOMENTUM, RATE

from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("unequal_runs.jsonl")
SEEDS = (1, 2, 3)
BATCH = "task.data.batch_size"
# The optimizer's settings are those that study_speed_up.py has tuned for four equal learners.
TASK: Overrides = COMMON | LOW_DECAY | {"trainer.max_steps": 1920, RATE: 0.016, MUON_MOMENTUM: 0.9}


class Arm(NamedTuple):
    """One row of the table."""

    title: str
    settings: Overrides


_ALONE = {"method": "data_parallel_muon", "learners": 1}
_FIVE = {"method": "decoupled_muon", "learners": 5}
_SMALL = _FIVE | {BATCH: 2, "learner.overrides": "{0:{task:{data:{batch_size:8}}}}"}
_THREE = {  # those of docs/examples/three_sites.yaml
    "learners": 3,
    "simulate.speeds": "[1,1,0.315]",
    "learner.overrides": "{2:{task:{data:{batch_size:4}}}}",
}
_PAPER = {"algorithm.weights": "tokens"}
ARMS = {
    "alone": Arm("the large site alone", _ALONE),
    "default": Arm("all five sites", _SMALL),
    "paper_weights": Arm("all five, with the paper's weights", _SMALL | _PAPER),
    "accumulating": Arm(
        "all five, and the small ones accumulate to the large batch",
        _FIVE | {"simulate.speeds": "[1,0.25,0.25,0.25,0.25]"},
    ),
    "data_parallel": Arm("data-parallel, with the same tokens", _ALONE | {BATCH: 16}),
    "two_sites": Arm("the plan's two large sites", _FIVE | {"learners": 2}),
    "three_sites": Arm("the plan's three sites", _FIVE | _THREE),
}


def losses_of(runs: StoredRuns, name: str, seeds: Sequence[int] = SEEDS) -> pd.Series:
    """Return an arm's loss for each seed whose run is stored or made."""
    return runs.by_seed({**TASK, **ARMS[name].settings}, seeds)


def table(
    runs: StoredRuns, names: Sequence[str] = tuple(ARMS), seeds: Sequence[int] = SEEDS
) -> str:
    """Return a row for each arm."""
    rows = []
    for name in names:
        losses = losses_of(runs, name, seeds)
        each = ", ".join(f"{loss:.3f}" for loss in losses)
        rows.append({"run": ARMS[name].title, "loss": spread_cell(losses), "seed by seed": each})
    return markdown(rows)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--publish", action="store_true", help="write the table into the manual")
    given = parser.parse_args()
    file = given.folder / RESULTS.name
    print(table(TimedRuns(file, trains=not given.show), given.arms, given.seeds))
    if given.publish:
        publish({(ABLATIONS_PAGE, "unequal sites"): table(StoredRuns(file, trains=False))})


if __name__ == "__main__":
    main()
