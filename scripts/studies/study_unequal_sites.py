"""What do small sites add to a large one, and how should the syncer weigh them?

python scripts/studies/study_unequal_sites.py [--arms default alone] [--seeds 1 2] [--show]

The sites train the benchmark's task for 1,920 steps of Muon. Stored runs are not made again; give
another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pandas as pd
import tuning
from benchmark_tables import ABLATIONS_PAGE, publish, spread_cell
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_rates import parser_of
from study_speed_up import COMMON
from tuning import LOW_DECAY, MUON_MOMENTUM, RATE

from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("unequal_runs.jsonl")
SEEDS = (1, 2, 3)
BATCH = "task.data.batch_size"
# The optimizer's settings are the best of four equal learners at this length.
TASK: Overrides = COMMON | LOW_DECAY | {"trainer.max_steps": 1920, RATE: 0.016, MUON_MOMENTUM: 0.9}


class Arm(NamedTuple):
    """One row of the table."""

    title: str
    settings: Overrides


_ALONE = {"method": "data_parallel_muon", "learners": 1}
_FIVE = {"method": "decoupled_muon", "learners": 5}
_SMALL = _FIVE | {BATCH: 2, "learner.overrides": "{0:{task:{data:{batch_size:8}}}}"}
ARMS = {
    "alone": Arm("the large site alone", _ALONE),
    "default": Arm("all five sites", _SMALL),
    "data_parallel": Arm("data-parallel, with the same tokens", _ALONE | {BATCH: 16}),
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
    print(table(VersionedRuns(file, trains=not given.show), given.arms, given.seeds))
    if given.publish:
        publish({(ABLATIONS_PAGE, "unequal sites"): table(StoredRuns(file, trains=False))})


if __name__ == "__main__":
    main()
