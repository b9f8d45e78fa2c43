"""What does version 3 of the default's rules gain over version 2, which 0.8.0 had?

python scripts/studies/study_versions.py [--cases long two_bits] [--show] [--publish]

Learners train the tiny GPT of `study_tasks.py` under both versions. Each case brings one of their
differences into play. The runs of version 2 are stored, and only release 0.9.0 can make them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import study_tasks as tasks
from benchmark_tables import ABLATIONS_PAGE, publish, seeds_cell
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_long_runs import gap_cell
from study_nanogpt import VERSION_2
from study_rates import parser_of

from dd_lightning.lab.report.study import markdown

RESULTS = tasks.RESULTS.with_name("version_runs.jsonl")
SEEDS = (1, 2, 3)
RATE = 0.008  # the best for four learners under version 2
STEPS = "trainer.max_steps"


class Case(NamedTuple):
    """Settings that differ from four learners with AdamW, 240 steps and good links."""

    title: str
    settings: Overrides

    def run(self, seed: int) -> dict[str, object]:
        """Return the settings of a run under the default version."""
        return {**tasks.TASKS["text"].run(tasks.LEARNERS, RATE, seed), **self.settings}


CASES = {
    "long": Case("40 merges", {STEPS: 480}),
    "sixteen": Case("sixteen learners, 59 merges", {"learners": 16, STEPS: 708}),
    "slow_machine": Case(
        "Muon, one learner at a third of the speed",
        {"task.module.optimizer.kind": "muon", "simulate.speeds": "[1,1,1,0.33]"},
    ),
    "two_bits": Case("2 bits", {"algorithm.codec": "int2"}),
    "one_bit": Case("1 bit", {"algorithm.codec": "int1"}),
    "thin_links": Case("two of the four learners send 1 bit", {"condition": "thin_links"}),
    "good_links": Case("the other two alone", {"condition": "thin_links", "learners": 2}),
}


def table(
    runs: StoredRuns, names: Sequence[str] = tuple(CASES), seeds: Sequence[int] = SEEDS
) -> str:
    """Return a row for each case, with the seeds that have a run under both versions."""
    rows = []
    for name in names:
        run = CASES[name].run(seeds[0])
        former, default = runs.by_seed(run | VERSION_2, seeds).align(
            runs.by_seed(run, seeds), join="inner"
        )
        row = {"case": CASES[name].title, "version 2": seeds_cell(former)}
        rows.append(row | {"the default": seeds_cell(default), "gap": gap_cell(default, former)})
    return markdown(rows)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--publish", action="store_true", help="write the table into the manual")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    print(table(runs, given.cases, given.seeds))
    if given.publish:
        runs.trains = False
        publish({(ABLATIONS_PAGE, "versions"): table(runs)})


if __name__ == "__main__":
    main()
