"""How often should learners merge, in how many bits, and does whitening help under Muon?

python scripts/studies/study_intervals.py [--cases muon] [--tables grid] [--show] [--publish]

The cases are nanoGPT's model and the text cases of `study_outer_step.py`. A case keeps one inner
learning rate in all its cells. New runs of nanoGPT's model need tiny Shakespeare as input.txt in
the current folder. Stored runs are not made again, so it can be interrupted.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pandas as pd
import study_nanogpt as nanogpt
import study_outer_step as small
from benchmark_tables import RESULTS_PAGE, publish, seeds_cell
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_long_runs import gap_cell
from tuning import RATE

from dd_lightning.lab.report.study import markdown

RESULTS = nanogpt.RESULTS.with_name("interval_runs.jsonl")
INTERVALS = (24, 12, 6)
BITS = (4, 2)
WHITENED = {"algorithm.merge": "whitened_average"}
# The default multiplies matrices as narrow as these in float32.
INT8 = {"algorithm.merge": "{_target_:dd_lightning.algorithm.merge.WhitenedAverage,int8_rows:2}"}
WHITENINGS = {
    "nanogpt": ("products of 8-bit integers", INT8),
    "nanogpt_muon": ("whitened", WHITENED),
    "muon": ("whitened", WHITENED),
}


class Case(NamedTuple):
    """A task for four learners, unless its settings say otherwise.

    Attributes:
        often: the settings under which it merges every 12 steps in 4 bits.
    """

    title: str
    settings: Overrides
    fragments: int
    seeds: Sequence[int]
    often: Overrides | None = None

    def cell(self, sync_every: int, bits: int = 4) -> dict[str, object]:
        if (sync_every, bits) == (12, 4) and self.often is not None:
            return {**self.settings, **self.often}
        given = {"sync_every": sync_every, "fragments": self.fragments, "codec": f"int{bits}"}
        return {**self.settings, **{f"algorithm.{name}": value for name, value in given.items()}}


def _nanogpt(optimizer: str) -> Case:
    settings = nanogpt.settings_of(optimizer, "learners") | {RATE: nanogpt.FIRST_RATE}
    title = f"nanoGPT's model, {nanogpt.OPTIMIZERS[optimizer]}"
    return Case(title, settings, 24, (1, 2, 11), often={})  # the default


def _small(name: str, rate: float) -> Case:
    case = small.CASES[name]
    return Case(f"a tiny GPT, {case.title}", case.run({}, rate), 12, small.SEEDS)


CASES = {
    "nanogpt": _nanogpt("adamw"),
    "nanogpt_muon": _nanogpt("muon"),
    "adamw": _small("adamw", 0.064),
    "muon": _small("muon", 0.016),
    "large_batch": _small("large_batch", 0.032),
    "sixteen": _small("sixteen", 0.016),
}
PUBLISHED = ("nanogpt", "adamw", "muon", "large_batch", "sixteen")


def losses_of(runs: StoredRuns, case: Case, settings: Overrides) -> pd.Series:
    return runs.by_seed(settings, case.seeds)


def grid(runs: StoredRuns, names: Sequence[str]) -> str:
    """Return the first seed's loss at each interval and in each number of bits."""
    rows = []
    for case in (CASES[name] for name in names):
        row = {"case": case.title}
        for bits, steps in itertools.product(BITS, INTERVALS):
            losses = runs.by_seed(case.cell(steps, bits), case.seeds[:1])
            row[f"{steps} steps, {bits} bits"] = f"{losses.min():.3f}" if len(losses) else ""
        rows.append(row)
    return markdown(rows)


def intervals(runs: StoredRuns, names: Sequence[str]) -> str:
    """Return merges every 12 steps beside those every 24, in all seeds."""
    rows = []
    for case in (CASES[name] for name in names):
        rare, often = (losses_of(runs, case, case.cell(steps)) for steps in (24, 12))
        row = {"case": case.title, "every 24 steps": seeds_cell(rare)}
        rows.append(row | {"every 12": seeds_cell(often), "gap": gap_cell(often, rare)})
    return markdown(rows)


def whitening(runs: StoredRuns, names: Sequence[str]) -> str:
    """Return each case that has another way to whiten beside its default, in all seeds."""
    rows = []
    for name in filter(WHITENINGS.__contains__, names):
        case = CASES[name]
        title, change = WHITENINGS[name]
        usual = losses_of(runs, case, case.cell(12))
        changed = losses_of(runs, case, case.cell(12) | change)
        row = {"case": case.title, "change": title, "loss": seeds_cell(changed)}
        rows.append(row | {"gap to the default": gap_cell(changed, usual)})
    return markdown(rows)


def published(runs: StoredRuns) -> dict[tuple[Path, str], str]:
    """Return the manual's tables, by their page and their mark on it."""
    return {
        (RESULTS_PAGE, "intervals"): intervals(runs, PUBLISHED),
        (RESULTS_PAGE, "whitening"): whitening(runs, ["nanogpt"]),
    }


TABLES = {"intervals": intervals, "whitening": whitening, "grid": grid}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", action="store_true", help="run nothing, and show what is stored")
    parser.add_argument("--folder", type=Path, default=RESULTS.parent, help="of the results file")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=PUBLISHED)
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=["intervals", "whitening"])
    parser.add_argument("--publish", action="store_true", help="write the tables into the manual")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    print(*(TABLES[name](runs, given.cases) for name in given.tables), sep="\n")
    if given.publish:
        runs.trains = False
        publish(published(runs))


if __name__ == "__main__":
    main()
