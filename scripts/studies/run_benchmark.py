"""Tunes the benchmark's methods, runs `experiment=benchmark`, and stores its runs in the package.

python scripts/studies/run_benchmark.py runs/benchmark [--stages tune run store] [--methods NAME ..]

The same command continues after an interruption. It repeats neither the finished runs in the folder
nor the trials in docs/results/tuning_runs.jsonl.
"""

from __future__ import annotations

import argparse
import io
import subprocess
import sys
from collections.abc import Mapping, Sequence
from itertools import takewhile
from pathlib import Path

import pandas as pd
import tuning
from benchmark_tables import (
    GOOD,
    HOME,
    METHODS,
    ONE_MACHINE,
    PAGE,
    cost_table,
    loss_table,
    write_into,
)
from omegaconf import OmegaConf
from stored_runs import StoredRuns

from dd_lightning.lab.report.study import read_study, runs_csv
from dd_lightning.records.tape import SUMMARY, runs_in
from dd_lightning.settings.yaml_files import read_yaml

EXPERIMENT = HOME / "conf" / "experiment" / "benchmark.yaml"
STAGES = ("tune", "run", "store")


def launch(folder: Path, *settings: str) -> None:
    """Run the jobs of the benchmark with these settings that `folder` does not have yet."""
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=benchmark"]
    command += [*settings, "study.stored=null", f'hydra.sweep.dir="{folder}"']
    subprocess.run(command, check=True)


def write_tuned(file: Path, trials: Sequence[tuple[float, tuning.Point]]) -> None:
    """Put the best trial's settings into a method's file."""
    (loss, best) = trials[0]
    config = OmegaConf.load(file)
    for name, value in {**tuning.METHODS[file.stem].fixed, **best}.items():
        OmegaConf.update(config, name, value)
    head = takewhile(lambda line: line.startswith("#"), file.read_text().splitlines(keepends=True))
    mark = f"# Tuned in {len(trials)} trials, of which the best had a loss of {loss:.3f}.\n"
    file.write_text("".join([*head, OmegaConf.to_yaml(config), mark]))


def store(folder: Path, grid: Mapping[str, Sequence[str]]) -> None:
    """Copy the runs into the package, and their tables into the manual.

    They replace all stored rows of their methods, and the other methods' rows stay.
    """
    file = EXPERIMENT.with_suffix(".csv")
    for run in runs_in(folder):
        if not (run / SUMMARY).is_file():
            raise SystemExit(f"nothing is stored: {run} has not ended. Let the stage `run` finish.")
    study = read_study(runs_in(folder), {"stored": None})
    old, new = (pd.read_csv(source, dtype=str) for source in (file, io.StringIO(runs_csv(study))))
    for method, runs in new.groupby("method"):
        conditions = [GOOD] if method.startswith(ONE_MACHINE) else grid["condition"]
        wanted = sorted((condition, seed) for condition in conditions for seed in grid["seed"])
        if sorted(zip(runs.condition, runs.seed, strict=True)) != wanted:
            raise SystemExit(f"nothing is stored: runs of {method} are missing or differ.")
    pd.concat([old[~old.method.isin(new.method)], new[old.columns]]).to_csv(file, index=False)
    write_into(PAGE, loss_table(file))
    write_into(PAGE, cost_table(file), "costs")


def main() -> None:
    swept = read_yaml(EXPERIMENT)["hydra"]["sweeper"]["params"]
    grid = {name: values.split(",") for name, values in swept.items()}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="for the runs")
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES)
    parser.add_argument("--methods", nargs="+", choices=tuning.METHODS, default=tuning.METHODS)
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, after the tuning")
    given = parser.parse_args()
    if "tune" in given.stages:
        trials = StoredRuns(tuning.RESULTS)
        for method in given.methods:
            write_tuned(METHODS / f"{method}.yaml", tuning.trials_of(method, trials))
    if "run" in given.stages:
        alone = [method for method in given.methods if method.startswith(ONE_MACHINE)]
        others = [method for method in given.methods if method not in alone]
        jobs = f"hydra.launcher.n_jobs={given.jobs}"
        for methods, settings in ((alone, [f"condition={GOOD}"]), (others, [])):
            if methods:
                launch(given.folder / "runs", f"method={','.join(methods)}", *settings, jobs)
    if "store" in given.stages:
        store(given.folder / "runs", grid)


if __name__ == "__main__":
    main()
