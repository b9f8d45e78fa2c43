"""How much sooner do 2, 4, 8 and 16 machines reach a loss than one tuned machine?

python scripts/studies/study_speed_up.py [--machines 2 4] [--seeds 1 2 3] [--show] [--publish]

Learners with the default algorithm face data-parallel training, on the benchmark's task with Muon.
Both are tuned on four machines, by the search that has tuned the benchmark's rows of one machine.
Stored runs are not made again; give another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pandas as pd
import tuning
from benchmark_tables import (
    HOME,
    NOT_RUN,
    PAGE,
    loss_cell,
    speed_up_cell,
    with_speed_up,
    write_into,
)
from stored_runs import StoredRuns, TimedRuns
from study_rates import parser_of

from dd_lightning.lab.report import style
from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("speed_up_runs.jsonl")
MACHINES, TUNED_ON, BATCH_SIZE = (2, 4, 8, 16), 4, 8
LEARNERS, DATA_PARALLEL = "decoupled_muon", "data_parallel_muon"
LABELS = {LEARNERS: "learners", DATA_PARALLEL: "data-parallel"}
COMMON = {"experiment": "benchmark", "condition": "good_links", "evaluate.points": 0}
OPTIMIZER = "task.module.optimizer"


def on_machines(method: str, machines: int) -> dict[str, object]:
    """Return the settings for so many machines.

    Data-parallel training is one process with the batch of all, so its all-reduce takes no time.
    """
    if method == LEARNERS:
        return {"learners": machines}
    return {"learners": 1, "task.data.batch_size": BATCH_SIZE * machines}


def tuned(method: str, trials: StoredRuns) -> tuning.Point | None:
    """Return the best inner rate and momentum on four machines; None if trials are missing."""
    fixed = {} if method == LEARNERS else on_machines(method, TUNED_ON)
    found = tuning.trials_of(method, trials, tuning.Method(tuning.MUON, fixed))
    return found[0][1] if found else None


def measure(
    folder: Path, machines: Sequence[int], seeds: Sequence[int], trains: bool
) -> pd.DataFrame:
    """Return a row for each run, with the columns of the benchmark's stored runs."""
    trials = StoredRuns(folder / tuning.RESULTS.name, trains)
    runs, rows = TimedRuns(folder / RESULTS.name, trains), []
    for count in machines:
        for method in LABELS:
            if (best := tuned(method, trials)) is None:
                continue
            given = {**COMMON, **on_machines(method, count), **best}
            for seed in seeds:
                row = {"method": method, "seed": seed}
                if run := runs.figures(given | row):
                    row |= {"validation_loss": run["loss"], "training_seconds": run["seconds"]}
                    rows.append(row | {"machines": count})
    if not rows:
        raise SystemExit(f"{runs.file} has none of these runs; make them without --show.")
    return with_speed_up(pd.DataFrame(rows), benchmark_file())


def table(runs: pd.DataFrame, losses: bool = True) -> str:
    """Return a row for each number of machines."""
    rows = []
    for count, both in runs.groupby("machines"):
        row = {"machines": str(count)}
        for method, label in LABELS.items():
            row[f"{label}: speed-up"] = speed_up_cell(both[both.method == method])
            if losses:
                row[f"{label}: loss"] = loss_cell(both[both.method == method])
        rows.append(row)
    return markdown(rows)


def leads_table(trials: StoredRuns) -> str:
    """Return the tuning seed's loss when one setting that the search leaves alone is changed."""
    rows: dict[str, dict[str, str]] = {}
    for method in ("one_machine_2x", LEARNERS):
        for _, best in tuning.trials_of(method, trials)[:1]:
            rate = best[tuning.RATE]
            leads = {
                "none": {},
                "a quarter of the weight decay": {f"{OPTIMIZER}.weight_decay": 0.025},
                "AdamW's β₂ at 0.99": {f"+{OPTIMIZER}.beta2": 0.99},
                "half the rate for Muon's matrices": {f"{OPTIMIZER}.muon_lr": rate / 2},
                "half the rate for the other tensors": {
                    f"{OPTIMIZER}.muon_lr": rate,
                    tuning.RATE: rate / 2,
                },
            }
            for name, change in leads.items():
                loss = trials.loss({**COMMON, **tuning.TUNING, "method": method, **best, **change})
                row = rows.setdefault(name, {"change": name})
                row[f"`{method}`"] = NOT_RUN if loss is None else f"{loss:.3f}"
    return markdown(list(rows.values()))


def draw(runs: pd.DataFrame, file: Path) -> None:
    """Draw a line through the mean speed-ups, a dot for each seed, and an arrow for a bound."""
    with style.house_style():
        figure, (axes,) = style.new_figure()
        counts = [1, *sorted(set(runs.machines))]
        axes.plot(counts, counts, ":", color=style.GREY, label="in proportion")
        for (method, label), (colour, marker) in zip(LABELS.items(), style.LINES, strict=False):
            own = runs[runs.method == method]
            means = own.groupby("machines").speed_up.agg(lambda seeds: seeds.mean(skipna=False))
            axes.plot([1, *means.index], [1, *means], color=colour, marker=marker, label=label)
            axes.plot(own.machines, own.speed_up, marker, color=colour, alpha=0.4, markersize=5)
            for count, least in own.groupby("machines").above.min().dropna().items():
                axes.errorbar(count, least, 0.15 * least, lolims=True, color=colour, marker="_")
        axes.loglog(base=2)
        axes.set_xticks(counts, map(str, counts))
        axes.set_yticks(counts, map(str, counts))
        axes.set(xlabel="machines", ylabel="speed-up over one machine")
        axes.legend()
        figure.savefig(file, dpi=90)


def main() -> None:
    parser = parser_of(__doc__, [1, 2, 3])
    parser.add_argument("--machines", type=int, nargs="+", default=MACHINES)
    parser.add_argument("--publish", action="store_true", help="write the pages and the picture")
    given = parser.parse_args()
    runs = measure(given.folder, given.machines, given.seeds, trains=not given.show)
    leads = leads_table(StoredRuns(given.folder / tuning.RESULTS.name, trains=not given.show))
    print(table(runs), leads, sep="\n")
    if given.publish:
        write_into(PAGE, leads, "leads")
        write_into(PAGE, table(runs), "speed-up")
        write_into(HOME / "README.md", table(runs, losses=False), "speed-up")
        draw(runs, RESULTS.with_name("speed_up.png"))


if __name__ == "__main__":
    main()
