"""How do four learners compare with one machine and with data-parallel training on nanoGPT's model?

python scripts/studies/study_nanogpt.py [--optimizers adamw] [--arms learners] [--show]

Each machine has 3 of the recipe's 12 sequences a step. So data-parallel training is the recipe
itself, and runs as one process. Every side gets its best learning rate, in factors of two and on a
seed that no table uses. New runs need tiny Shakespeare as input.txt in the current folder, and all
of them take a core about half a day. Stored runs are not made again, so it can be interrupted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import pandas as pd
import stored_runs
import tuning
from benchmark_tables import NOT_RUN, seeds_cell
from stored_runs import Overrides, StoredRuns
from study_long_runs import gap_cell
from study_rates import PLAIN, TUNING_SEED, parser_of
from tuning import RATE

from dd_lightning.lab.report.study import markdown
from dd_lightning.lab.report.study_speed_up import seconds_for
from dd_lightning.version import __version__

RESULTS = tuning.RESULTS.with_name("nanogpt_runs.jsonl")
STEPS = 2000
FIRST_RATES = {"adamw": 0.004, "muon": 0.008}
RECIPE = {
    "experiment": "nanogpt",
    "hydra.mode": "RUN",
    "task.data.path": "input.txt",
    "simulate.distribution": "constant",
    "simulate.jitter": 0,
}


class Arm(NamedTuple):
    """One row of the table. `rate_of` names the arm whose learning rate it takes without tuning."""

    title: str
    settings: Overrides
    rate_of: str | None = None


def _alone(steps: int) -> Arm:
    settings = {**PLAIN, "task.data.global_batch_size": 3, "trainer.max_steps": steps}
    return Arm(f"one machine, {steps:,} steps", settings)


LENGTHS = {"alone": 1, "alone_2x": 2, "alone_4x": 4}  # in multiples of the others' steps
ARMS = {
    "data_parallel": Arm("data-parallel on four machines", PLAIN),
    "learners": Arm("four learners", {}),
    **{name: _alone(length * STEPS) for name, length in LENGTHS.items()},
    "twice_h": Arm("four learners with H 48", {"algorithm.sync_every": 48}, "learners"),
    "two_bits": Arm("four learners with 2 bits", {"algorithm.codec": "int2"}, "learners"),
}


class VersionedRuns(StoredRuns):
    """Also stores each run's traffic, and the release that has made it."""

    def measure(self, command: str) -> dict[str, Any]:
        summary = stored_runs.summary_of(command)
        traffic = summary["bytes"]["up"] + summary["bytes"]["down"]
        loss = round(stored_runs.loss_in(summary), 4)
        return {"loss": loss, "bytes": traffic, "version": __version__}


def settings_of(optimizer: str, arm: str) -> dict[str, object]:
    return {**RECIPE, "task.module.optimizer.kind": optimizer, **ARMS[arm].settings}


def best_rate(runs: StoredRuns, optimizer: str, arm: str) -> float | None:
    """Return the learning rate whose neighbours are both worse; None until those are stored."""
    tuned = settings_of(optimizer, ARMS[arm].rate_of or arm) | {"seed": TUNING_SEED}
    trials = tuning.search(lambda point: runs.loss(tuned | point), {RATE: FIRST_RATES[optimizer]})
    return trials[0][1][RATE] if trials else None


def losses_of(runs: StoredRuns, optimizer: str, arm: str, seeds: Sequence[int]) -> pd.Series:
    """Return the arm's loss at its best learning rate, for each seed that is stored or made."""
    rate = best_rate(runs, optimizer, arm)
    return runs.by_seed(settings_of(optimizer, arm) | {RATE: rate}, seeds if rate else ())


def speed_up_cell(losses: pd.Series, alone: pd.DataFrame) -> str:
    """Return how many times as many steps one machine of each seed needs for the same loss.

    Args:
        alone: that machine's losses, with a row for each seed and a column for each length.
    """
    cells = []
    for seed in losses.index.intersection(alone.dropna().index):
        length = seconds_for(losses[seed], alone.loc[seed].items())
        is_beyond = losses[seed] < alone.loc[seed].min()
        bound = f"above {max(alone.columns)}" if is_beyond else "below 1"
        cells.append(bound if length is None else f"{length:.1f}")
    return ", ".join(cells) or NOT_RUN


def table(runs: StoredRuns, optimizers: Sequence[str], seeds: Sequence[int]) -> str:
    """Return a row for each optimizer and arm."""
    rows = []
    for optimizer in optimizers:
        losses = {arm: losses_of(runs, optimizer, arm, seeds) for arm in ARMS}
        alone = pd.DataFrame({length: losses[arm] for arm, length in LENGTHS.items()})
        for name, arm in ARMS.items():
            gap = gap_cell(losses[name], losses["data_parallel"])
            row = {
                "optimizer": optimizer,
                "run": arm.title,
                "learning rate": str(best_rate(runs, optimizer, name) or ""),
                "loss": seeds_cell(losses[name]),
                "gap to data-parallel": "" if name == "data_parallel" else gap,
                "speed-up by seed": "" if name in LENGTHS else speed_up_cell(losses[name], alone),
            }
            rows.append(row)
    return markdown(rows)


def main() -> None:
    parser = parser_of(__doc__, [1, 2, 3])
    parser.add_argument("--optimizers", nargs="+", choices=FIRST_RATES, default=list(FIRST_RATES))
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="to train")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    for optimizer in given.optimizers:
        for arm in given.arms:
            losses_of(runs, optimizer, arm, given.seeds)
    runs.trains = False
    print(table(runs, given.optimizers, given.seeds))


if __name__ == "__main__":
    main()
