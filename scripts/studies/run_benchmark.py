"""Tunes the benchmark's methods, runs `experiment=benchmark`, and stores its runs in the package.

python scripts/studies/run_benchmark.py runs/benchmark [--stages tune run store] [--methods NAME ..]

The same command continues after an interruption: finished runs in the folder are not repeated.
"""

from __future__ import annotations

import argparse
import math
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmark_tables import RATE, full_tables, short_table, write_into

from dd_lightning.lab.report import read_study, report_study
from dd_lightning.records import runs_in
from dd_lightning.yaml_files import read_yaml

HOME = Path(__file__).resolve().parents[2]
EXPERIMENT = HOME / "conf" / "experiment" / "benchmark.yaml"
METHODS, PAGE = HOME / "conf" / "method", HOME / "docs" / "benchmark.md"
FIRST_RATES = (0.008, 0.016)
MOST_RATES = 8  # for one method
TUNING = ("condition=good_links", "seed=11", "task.data.validation_half=tune", "evaluate.points=0")
STAGES = ("tune", "run", "store")


def launch(folder: Path, *settings: str) -> None:
    """Run the jobs of the benchmark with these settings that `folder` does not have yet."""
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=benchmark"]
    command += [*settings, "study.stored=null", f'hydra.sweep.dir="{folder}"']
    subprocess.run(command, check=True)


def next_rate(losses: Mapping[float, float]) -> float | None:
    """Return the rate to try next; None once the best one has a worse one on either side."""
    best = min(sorted(losses), key=losses.__getitem__)
    return next((rate for rate in (best / 2, best * 2) if rate not in losses), None)


def tuning_losses(folder: Path) -> dict[str, dict[float, float]]:
    """Return each method's loss at each rate; infinite where it diverged."""
    study = read_study(runs_in(folder))
    if changed := set(study.swept) - {"method", RATE}:
        raise SystemExit(f"the runs in {folder} differ in {changed}; give a new folder.")
    found: dict[str, dict[float, float]] = {}
    for run in (run for group in study.groups for run in group.runs):
        loss = run.summary["loss"]["validation"] or math.inf
        found.setdefault(run.given["method"], {})[run.given[RATE]] = loss
    return found


def tune(folder: Path, methods: Sequence[str], settings: Sequence[str]) -> None:
    """Find each method's inner rate in factors of two, and write it into the method's file."""
    wanted = {",".join(map(str, FIRST_RATES)): list(methods)}
    while wanted:
        for rates, names in wanted.items():
            launch(folder, f"method={','.join(names)}", f"{RATE}={rates}", *TUNING, *settings)
        found, wanted = tuning_losses(folder), {}
        for method in methods:
            losses = found[method]
            if (rate := next_rate(losses)) is None:
                write_rate(METHODS / f"{method}.yaml", losses)
            elif len(losses) >= MOST_RATES:
                raise SystemExit(f"{method} has no best rate among these: {losses}")
            else:
                wanted.setdefault(str(rate), []).append(method)


def write_rate(file: Path, losses: Mapping[float, float]) -> None:
    """Put the best rate into a method's file, with the losses around it as a comment."""
    best = min(sorted(losses), key=losses.__getitem__)
    half, own, twice = (f"{losses[rate]:.3f}" for rate in (best / 2, best, best * 2))
    line = f"      lr: {best}  # tuned: loss {own}; {half} at half of it, {twice} at twice"
    text, count = re.subn(r"(?m)^      lr: .*", line, file.read_text())
    if count != 1:
        raise SystemExit(f"{file} needs one line for the inner rate, as the other methods have.")
    file.write_text(text)


def store(folder: Path, grid: Mapping[str, Sequence[str]]) -> None:
    """Copy the runs into the package, and their tables and picture to the manual and README.

    Rows that were stored before stay, unless `folder` has the same method.
    """
    runs, rows_file = runs_in(folder), EXPERIMENT.with_suffix(".csv")
    report = report_study(folder, runs, {"stored": str(rows_file) if rows_file.exists() else None})
    methods = {row["settings"]["method"] for row in report.json["rows"]}
    counts = [len(row["seeds"]) for row in report.json["rows"]]
    if counts != [len(grid["seed"])] * len(grid["condition"]) * len(methods):
        raise SystemExit(f"nothing is stored: runs are missing or differ. See {folder}/study.html")
    if untuned := [
        one for one in methods if "# tuned" not in (METHODS / f"{one}.yaml").read_text()
    ]:
        raise SystemExit(f"nothing is stored: the rates of {', '.join(untuned)} are not tuned.")
    shutil.copyfile(folder / "study_runs.csv", rows_file)
    shutil.copyfile(folder / "figures" / "study.png", PAGE.parent / "results" / "benchmark.png")
    write_into(PAGE, full_tables(rows_file))
    write_into(HOME / "README.md", short_table(rows_file))


def main() -> None:
    swept = read_yaml(EXPERIMENT)["hydra"]["sweeper"]["params"]
    grid = {name: values.split(",") for name, values in swept.items()}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="for the runs")
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument("--methods", nargs="+", choices=grid["method"], default=grid["method"])
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time")
    given = parser.parse_args()
    jobs = f"hydra.launcher.n_jobs={given.jobs}"
    if "tune" in given.stages:
        tune(given.folder / "tuning", given.methods, [jobs])
    if "run" in given.stages:
        launch(given.folder / "runs", f"method={','.join(given.methods)}", jobs)
    if "store" in given.stages:
        store(given.folder / "runs", grid)


if __name__ == "__main__":
    main()
