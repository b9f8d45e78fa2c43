"""What does each heuristic of `algorithm=auto` gain, under the condition that it exists for?

python scripts/studies/study_heuristics.py [--without whitening grace] [--seeds 21 22 23] [--show]

Four learners train a small mixture of experts in virtual time, with all heuristics and without
one. No heuristic was fitted on this model or these seeds. Stored runs are not made again; give
another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import pandas as pd
import tuning
from benchmark_tables import ABLATIONS_PAGE, GOOD, NOT_RUN, loss_cell, publish
from stored_runs import Overrides, StoredRuns, TimedRuns
from study_rates import parser_of
from tuning import RATE

from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("heuristic_runs.jsonl")
PAGE = ABLATIONS_PAGE
SEEDS = (21, 22, 23)
WITHOUT = "without"  # among a stored run's arguments: the heuristic that was patched out
TASK: Overrides = {
    "experiment": "benchmark",
    "task": "text_moe",
    "task.module.gpt.depth": 1,
    "task.data.batch_size": 4,
    "trainer.max_steps": 240,
    "evaluate.points": 0,
}
CONDITIONS: dict[str, Overrides] = {
    GOOD: {"condition": GOOD},
    "thin_links": {"condition": "thin_links"},
    "home_links": {"condition": GOOD, "network": "home", "simulate.parameters": 3e7},
    "slow_machine": {"condition": GOOD, "simulate.speeds": "[1,1,1,0.33]"},
    "uneven_steps": {"condition": GOOD, "simulate.jitter": 0.5},
    "pause_without_slack": {
        "condition": GOOD,
        "simulate.jitter": 0,
        "algorithm.overlap": 1,
        "chaos": "pause_learner",
        "chaos.not_before": "start",
        "chaos.seconds": 0.4,
    },
    "late_merges": {
        "condition": GOOD,
        "network.links.lan-lan.rtt_ms": 800,
        "simulate.step_s": 0.1,
    },
    "busy_syncer": {"condition": GOOD, "simulate.parameters": 1e9, "simulate.syncer_cores": 64},
    "broken_learner": {"condition": GOOD, "chaos": "poison_huge", "chaos.not_before": "start"},
}


@dataclass(frozen=True)
class Removal:
    """How a heuristic is taken out: by settings, or else by replacing names of the package."""

    condition: str
    settings: Overrides = field(default_factory=dict)
    patches: Mapping[str, Any] = field(default_factory=dict)


HEURISTICS = {
    "outer_step": Removal(GOOD, {tuning.OUTER_RATE: 1.0, tuning.OUTER_MOMENTUM: 0.0}),
    "whitening": Removal(GOOD, {"algorithm.merge": "average"}),
    "strips": Removal("busy_syncer", {"algorithm.merge": "average"}),
    "head_start": Removal("slow_machine", patches={"protocol.bandwidth.head_start.SLOW": 1e9}),
    "grace": Removal("uneven_steps", {"algorithm.grace_rule": "none"}),
    "probes": Removal("pause_without_slack", patches={"algorithm.grace.PROBE_SAMPLES": 0}),
    "late_apply": Removal("late_merges", {"algorithm.apply": "overwrite"}),
    "bits_and_turns": Removal("thin_links", {"algorithm.codec": "int4"}),
    "kept_work": Removal("thin_links", patches={"syncer.module.fit_own_work": lambda *a: a[:2]}),
    "coarse_start": Removal("home_links", patches={"syncer.module.start_of_work": lambda *_: {}}),
    "guard": Removal("broken_learner", {"algorithm.max_norm_ratio": "null"}),
}


class PatchedRuns(TimedRuns):
    """Makes a run that ends in `without=NAME` under the patches of that heuristic."""

    def measure(self, command: str) -> dict[str, Any]:
        command, _, name = command.partition(f" {WITHOUT}=")
        with ExitStack() as stack:
            for target, value in HEURISTICS[name].patches.items() if name else ():
                stack.enter_context(patch(f"dd_lightning.{target}", value))
            return super().measure(command)


def arms_of(name: str) -> list[Overrides]:
    """Return the settings with a heuristic and those without it, but no rate or seed."""
    removal = HEURISTICS[name]
    whole = {**TASK, **CONDITIONS[removal.condition]}
    return [whole, {**whole, **removal.settings, **({WITHOUT: name} if removal.patches else {})}]


def measure(runs: StoredRuns, arm: Overrides, condition: str, seeds: Sequence[int]) -> pd.DataFrame:
    """Return the loss and time of each seed, at a rate that is tuned on good links.

    A heuristic that acts on good links may only act like another rate, so there each arm is tuned.
    """
    tuned = {**(arm if condition == GOOD else TASK), **tuning.TUNING}
    rows = []
    if trials := tuning.search(lambda point: runs.loss(tuned | point), {RATE: 0.016}):
        rate = trials[0][1][RATE]
        found = (runs.figures({**arm, RATE: rate, "seed": seed}) for seed in seeds)
        rows = [(run["loss"], run["seconds"]) for run in found if run]
    return pd.DataFrame(rows, columns=["validation_loss", "seconds"])


def table(runs: StoredRuns, names: Sequence[str], seeds: Sequence[int]) -> str:
    """Return a row for each heuristic. Its gain compares the two runs of each seed."""
    rows = []
    for name in names:
        condition = HEURISTICS[name].condition
        kept, removed = (measure(runs, arm, condition, seeds) for arm in arms_of(name))
        row = {"heuristic": f"`{name}`", "condition": condition.replace("_", " ")}
        row |= {"loss with it": loss_cell(kept), "without it": loss_cell(removed)}
        gains = (removed.validation_loss - kept.validation_loss).dropna()
        row["gain"] = f"{gains.mean():+.3f} ({gains.sem():.3f})" if len(gains) else NOT_RUN
        row["seeds that gain"] = f"{(gains > 0).sum()} of {len(gains)}"
        longer = removed.seconds.mean() / kept.seconds.mean()
        rows.append(row | {"time without it": NOT_RUN if pd.isna(longer) else f"{longer - 1:+.0%}"})
    return markdown(rows)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--without", nargs="+", choices=HEURISTICS, default=list(HEURISTICS))
    parser.add_argument("--publish", action="store_true", help="write the table into the manual")
    given = parser.parse_args()
    runs = PatchedRuns(given.folder / RESULTS.name, trains=not given.show)
    text = table(runs, given.without, given.seeds)
    print(text)
    if given.publish:
        publish({(PAGE, "heuristics"): text})


if __name__ == "__main__":
    main()
