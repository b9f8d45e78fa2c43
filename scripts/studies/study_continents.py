"""What do four preemptible sites on three continents learn in the same time, by each method?

python scripts/studies/study_continents.py [--methods learners] [--seeds 11] [--show] [--publish]

They train nanoGPT's model with Muon, while steps and transfers take as long as for a billion
parameters. Every method's schedule ends after about 2,000 s. Each rival tries its `TRIALS` on the
first seed, and keeps the best. New runs need tiny Shakespeare as input.txt in the current folder.
Stored runs are not made again, so it can be interrupted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd
import study_nanogpt as nanogpt
from benchmark_tables import HOME, NOT_RUN, RESULTS_PAGE, publish, seeds_cell
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_rates import TUNING_SEED, parser_of
from tuning import OUTER_MOMENTUM, OUTER_RATE, RATE

from dd_lightning.lab.report import style
from dd_lightning.lab.report.study import markdown

RESULTS = nanogpt.RESULTS.with_name("continents_runs.jsonl")
SEEDS = nanogpt.SEEDS
SECONDS = 2000
MOST_SECONDS = 1.2 * SECONDS
ALL_REDUCE_S = 42  # a rough mean; it varies by run, and is shorter while a site is away
SITES = 4
TIMED = nanogpt.RECIPE | {
    "task.module.optimizer.kind": "muon",
    "simulate.step_s": 1,
    "evaluate.points": 10,
    "evaluate.every_s": "1e6",
}
PREEMPTIONS = (f"{{kind:kill,target:{site},at_s:{500 * site}}}" for site in (1, 2, 3))
FAR = TIMED | {
    "network": "three_continents",
    "simulate.parameters": "1e9",
    "chaos": "plan",
    "chaos.faults": f"[{','.join(PREEMPTIONS)}]",
    "chaos.not_before": "start",
    "simulate.restart_s": 120,
}


def _diloco(sync_every: int, tokens: int, steps: int) -> Overrides:
    """Return synchronous DiLoCo with our 4 bits, and with the benchmark's best outer step.

    A budget of tokens ends the run, because a preempted site would otherwise make up its steps.
    Learners that wait for each other follow their own steps, so the schedule is fitted by `steps`.
    """
    method = {"algorithm": "muloco", "algorithm.codec": "int4", OUTER_RATE: 1, OUTER_MOMENTUM: 0.44}
    length = {"budget.tokens": tokens, "task.module.optimizer.total_steps": steps}
    return FAR | method | length | {"algorithm.sync_every": sync_every, RATE: 0.004}


def _ddp(accumulation: int, rate: float) -> Overrides:
    """Return elastic DDP. Half the parameters in float32 take the time of a 16-bit all-reduce."""
    steps = round(SECONDS / (accumulation + ALL_REDUCE_S))
    return FAR | {
        "algorithm": "data_parallel_elastic",
        "simulate.parameters": "5e8",
        "trainer.accumulate_grad_batches": accumulation,
        "trainer.max_steps": steps,
        "task.module.optimizer.warmup_steps": 2,
        "task.module.optimizer.muon_momentum": 0.6,  # the default's memory is most of such a run
        RATE: rate,
    }


ALONE = "alone"
TITLES = {
    "learners": "dd_lightning",
    "diloco": "synchronous DiLoCo",
    ALONE: "one machine",
    "ddp": "DDP",
}
TRIALS: dict[str, Mapping[str, Overrides]] = {
    "learners": {"the defaults": FAR | {RATE: 0.004}},
    "diloco": {"H 30": _diloco(30, 900_000, 1230), "H 60": _diloco(60, 1_100_000, 1500)},
    ALONE: {"no preemption": {**TIMED, **nanogpt.METHODS[ALONE].settings, RATE: 0.004}},
    "ddp": {
        f"{accumulation} batches a step, rate {rate}": _ddp(accumulation, rate)
        for accumulation, rate in ((2, 0.016), (8, 0.016), (16, 0.016), (8, 0.032))
    },
}


def trials_of(runs: StoredRuns, method: str) -> pd.Series:
    """Return the first seed's loss in each trial that has kept to the time, the best first."""
    tried = {
        name: runs.figures({**run, "seed": TUNING_SEED}) for name, run in TRIALS[method].items()
    }
    losses = {
        name: run.get("loss")
        for name, run in tried.items()
        if run.get("seconds", 0) <= MOST_SECONDS
    }
    return pd.Series(losses, dtype=float).sort_values()


def best_runs(runs: StoredRuns, method: str, seeds: Sequence[int]) -> list[dict[str, Any]]:
    """Return the best trial's run for each seed that is stored or made."""
    trials = trials_of(runs, method)
    if trials.hasnans:
        return []
    best = TRIALS[method][trials.index[0]]
    return [run for seed in seeds if (run := runs.figures({**best, "seed": seed}))]


def headline(runs: StoredRuns, seeds: Sequence[int]) -> str:
    """Return a row for each method. The speed-up is read from one machine's longer runs."""
    alone = nanogpt.one_machine(StoredRuns(nanogpt.RESULTS, trains=False), "muon")
    rows = []
    for method, title in TITLES.items():
        found = pd.DataFrame(best_runs(runs, method, seeds), columns=["loss", "seconds"])
        longer = found.seconds.max() / SECONDS
        row = {"method": title, "loss": seeds_cell(found.loss)}
        row["time"] = f"{found.seconds.max():,.0f} s" if len(found) else NOT_RUN
        speed_up = "1" if method == ALONE else nanogpt.speed_up_cell(found.loss, alone, longer)
        rows.append(row | {"speed-up over one machine": speed_up})
    return markdown(rows)


def published(runs: StoredRuns, seeds: Sequence[int] = SEEDS) -> dict[tuple[Path, str], str]:
    """Return the manual's tables, by their page and their mark on it."""
    return {
        (HOME / "README.md", "continents"): headline(runs, seeds),
        (RESULTS_PAGE, "continents"): headline(runs, seeds),
    }


def draw(runs: StoredRuns, seeds: Sequence[int], file: Path) -> None:
    """Draw each method's loss by time, with a line for each seed."""
    with style.house_style():
        figure, (axes,) = style.new_figure()
        for (method, title), (colour, marker) in zip(TITLES.items(), style.LINES, strict=False):
            for number, run in enumerate(best_runs(runs, method, seeds)):
                seconds, losses = zip(*run["curve"], (run["seconds"], run["loss"]), strict=True)
                label = None if number else title
                axes.plot(seconds, losses, color=colour, marker=marker, markersize=4, label=label)
        axes.set(xlabel="seconds", ylabel="validation loss", xlim=(0, None))
        axes.legend()
        figure.savefig(file, dpi=90)


def main() -> None:
    parser = parser_of(__doc__, SEEDS)
    parser.add_argument("--methods", nargs="+", choices=TITLES, default=list(TITLES))
    parser.add_argument("--publish", action="store_true", help="write the pages and the picture")
    given = parser.parse_args()
    runs = VersionedRuns(given.folder / RESULTS.name, trains=not given.show)
    for seed in given.seeds:
        for method in given.methods:
            best_runs(runs, method, [seed])
    runs.trains = False
    tables = published(runs, given.seeds)
    print(*dict.fromkeys(tables.values()), sep="\n")
    if given.publish:
        publish(tables)
        draw(runs, given.seeds, RESULTS.with_name("continents.png"))


if __name__ == "__main__":
    main()
