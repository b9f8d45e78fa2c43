"""How much sooner do 2, 4, 8 and 16 machines reach a loss than one tuned machine?

python scripts/studies/study_speed_up.py [--parts short] [--seeds 1 2 3] [--show] [--publish]

Learners with the default algorithm face data-parallel training on the benchmark's task. Stored runs
are not made again; give another --folder to repeat them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pandas as pd
import tuning
from benchmark_tables import (
    ABLATIONS_PAGE,
    loss_cell,
    one_machine_in,
    speed_up_cell,
    with_speed_up,
    write_into,
)
from stored_runs import Overrides, StoredRuns, VersionedRuns
from study_rates import parser_of
from tuning import MUON_MOMENTUM, RATE

from dd_lightning.lab.report import style
from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.lab.report.study import markdown

RESULTS = tuning.RESULTS.with_name("speed_up_runs.jsonl")
MACHINES = (2, 4, 8, 16)
BATCH_SIZE = 8
STEP_S = 0.25
LEARNERS = "learners"
DATA_PARALLEL = "data-parallel"
LABELS = (LEARNERS, DATA_PARALLEL)
COMMON = {"experiment": "benchmark", "condition": "good_links", "evaluate.points": 0}
COLUMNS = ["seed", "rate", "validation_loss", "training_seconds"]


@dataclass(frozen=True)
class Arm:
    """The runs of one cell of a table.

    Attributes:
        rate: where the search for the inner learning rate begins.
        after_tuning: settings that only the measured runs have.
    """

    settings: Overrides
    rate: float
    after_tuning: Overrides = field(default_factory=dict)

    def measure(self, folder: Path, seeds: Sequence[int], trains: bool) -> pd.DataFrame:
        """Return a row for each seed whose run is stored or made."""
        trials = StoredRuns(folder / tuning.RESULTS.name, trains)
        runs = VersionedRuns(folder / RESULTS.name, trains)
        given = {**COMMON, **self.settings}
        rows = []
        found = tuning.search(lambda at: trials.loss(given | tuning.TUNING | at), {RATE: self.rate})
        for seed in seeds if found else ():
            best = {**found[0][1], **self.after_tuning}
            if run := runs.figures({**given, **best, "seed": seed}):
                rows.append([seed, best[RATE], run["loss"], run["seconds"]])
        return pd.DataFrame(rows, columns=COLUMNS)


@dataclass(frozen=True)
class Part:
    """One situation.

    Attributes:
        arms: by the number of machines and the method.
        step_s: the seconds of a step, to which the times of one machine are scaled.
    """

    title: str
    arms: Mapping[tuple[int, str], Arm]
    step_s: float = STEP_S


def _muon(method: str, machines: int) -> dict[str, object]:
    """Data-parallel training is one process with the batch of all, so its all-reduce is free."""
    if method == LEARNERS:
        return {"method": "decoupled_muon", "learners": machines, MUON_MOMENTUM: 0.8}
    batch = {"learners": 1, "task.data.batch_size": BATCH_SIZE * machines}
    return {"method": "data_parallel_muon", **batch, MUON_MOMENTUM: 0.8}


_FOUR = {"method": "decoupled_muon", MUON_MOMENTUM: 0.8}
_OCEANS = {"network": "three_continents", "simulate.parameters": 1e9, "simulate.step_s": 1}
PARTS = {
    "short": Part(
        "one data centre",
        {(count, label): Arm(_muon(label, count), 0.064) for count in MACHINES for label in LABELS}
        | {(4, LEARNERS): Arm(_FOUR, 0.064, {"learners": 4})}
        # Two rates tie in the search, and the rival gets the one that does better when measured.
        | {(8, DATA_PARALLEL): Arm(_muon(DATA_PARALLEL, 8), 0.064, {RATE: 0.064})},
    ),
    "continents": Part(
        "three continents",
        {
            (4, LEARNERS): Arm(_FOUR, 0.064, _OCEANS),
            (4, DATA_PARALLEL): Arm(_FOUR | {"method": "data_parallel_muon"}, 0.064, _OCEANS),
        },
        step_s=1,
    ),
}


def measure(
    folder: Path,
    machines: Sequence[int],
    seeds: Sequence[int],
    trains: bool,
    parts: Sequence[str] = tuple(PARTS),
) -> pd.DataFrame:
    """Return a row for each run, with its speed-up."""
    found = []
    for name in parts:
        part = PARTS[name]
        alone = one_machine_in(benchmark_file()).copy()
        alone["training_seconds"] *= part.step_s / STEP_S
        for (count, method), arm in part.arms.items():
            if count in machines and len(runs := arm.measure(folder, seeds, trains)):
                runs = runs.assign(part=name, machines=count, method=method)
                found.append(with_speed_up(runs, alone))
    if not found:
        raise SystemExit(f"{folder} has none of these runs; make them without --show.")
    return pd.concat(found)


def table(runs: pd.DataFrame) -> str:
    """Return a row for each arm."""
    rows = []
    for (part, count, method), own in runs.groupby(["part", "machines", "method"], sort=False):
        row = {"situation": PARTS[part].title, "machines": str(count), "method": method}
        row |= {"learning rate": f"{own.rate.max():g}", "loss": loss_cell(own)}
        rows.append(row | {"speed-up": speed_up_cell(own)})
    return markdown(rows)


def draw(runs: pd.DataFrame, file: Path) -> None:
    """Draw a line through the mean speed-ups, a dot for each seed, and an arrow for a bound."""
    with style.house_style():
        figure, (axes,) = style.new_figure()
        counts = [1, *sorted(set(runs.machines))]
        axes.plot(counts, counts, ":", color=style.GREY, label="in proportion")
        for method, (colour, marker) in zip(LABELS, style.LINES, strict=False):
            own = runs[runs.method == method]
            means = own.groupby("machines").speed_up.agg(lambda seeds: seeds.mean(skipna=False))
            axes.plot([1, *means.index], [1, *means], color=colour, marker=marker, label=method)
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
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--publish", action="store_true", help="write the pages and the picture")
    given = parser.parse_args()
    print(table(measure(given.folder, given.machines, given.seeds, not given.show, given.parts)))
    if given.publish:
        runs = measure(given.folder, MACHINES, given.seeds, trains=False)
        write_into(ABLATIONS_PAGE, table(runs), "speed-up")
        draw(runs[runs.part == "short"], RESULTS.with_name("speed_up.png"))


if __name__ == "__main__":
    main()
