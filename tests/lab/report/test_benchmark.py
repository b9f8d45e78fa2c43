"""`experiment=benchmark`: its grid, the search for a rate, and that a run repeats exactly."""

from __future__ import annotations

import csv
import os
import runpy
import shutil
import subprocess
import sys

import pytest
from benchmark_tables import RATE, by_method, full_tables, short_table

from dd_lightning.lab.report.stored_rows import benchmark_file
from dd_lightning.yaml_files import read_yaml
from tests.pages import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
MEASURES = ("validation_loss", "training_seconds", "bytes", "tokens")
ROW = {"method": "decoupled", "condition": "unequal_links", "seed": "1"}


def test_it_sweeps_every_method_and_condition():
    swept = read_yaml(ROOT / "conf/experiment/benchmark.yaml")["hydra"]["sweeper"]["params"]
    for group in ("method", "condition"):
        assert {*swept[group].split(",")} == {one.stem for one in ROOT.glob(f"conf/{group}/*.yaml")}


def test_tuning_goes_on_until_the_best_rate_lies_between_two_others(tmp_path):
    script = runpy.run_path(str(ROOT / "scripts/studies/run_benchmark.py"))
    losses = {0.008: 3.0, 0.016: float("inf")}
    while (rate := script["next_rate"](losses)) is not None:
        losses[rate] = 2 + abs(rate - 0.002)
    assert sorted(losses) == [0.001, 0.002, 0.004, 0.008, 0.016]
    file = shutil.copyfile(ROOT / "conf/method/muloco.yaml", tmp_path / "muloco.yaml")
    script["write_rate"](file, losses)
    assert read_yaml(file)["task"]["module"]["optimizer"] == {"kind": "muon", "lr": 0.002}


def test_each_method_is_stored_with_three_seeds_at_its_tuned_rate():
    stored = by_method(benchmark_file())
    for file in ROOT.glob("conf/method/*.yaml"):
        rate = read_yaml(file)["task"]["module"]["optimizer"]["lr"]
        for runs in stored[file.stem].values():
            assert sorted(runs.seed) == [1, 2, 3] and set(runs[RATE]) == {rate}


def test_the_pages_show_the_stored_runs():
    assert full_tables(benchmark_file()) in (ROOT / "docs/benchmark.md").read_text()
    assert short_table(benchmark_file()) in (ROOT / "README.md").read_text()


def measures_in(file):
    rows = csv.DictReader(file.read_text().splitlines())
    (row,) = [one for one in rows if ROW.items() <= one.items()]
    return [float(row[name]) for name in MEASURES]


def measure(folder):
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=benchmark"]
    command += [*map("=".join, ROW.items()), "hydra/launcher=basic", f"hydra.sweep.dir={folder}"]
    environment = {"DD_DATA": str(ROOT / "data"), **os.environ}
    subprocess.run(command, env=environment, check=True)
    return measures_in(folder / "study_runs.csv")


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_run_repeats_exactly(tmp_path):
    assert measure(tmp_path) == measures_in(benchmark_file())
