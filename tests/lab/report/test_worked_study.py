"""The worked study of the manual, with its files and commands as they are printed."""

from __future__ import annotations

import csv
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from dd_lightning.lab.api import load_results
from dd_lightning.lab.report.aim_view import shown_of
from dd_lightning.lab.report.study import read_study
from dd_lightning.lab.report.study_curves import AXES, curve_of
from dd_lightning.records.tape import runs_in
from tests.pages import DOCS, ROOT, arguments_of
from tests.support.manual_files import write_manual_files
from tests.sweeps import stamps

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.slow]
PAGE = DOCS / "studies.md"


@pytest.fixture
def python(tmp_path):
    """Write the manual's files into an empty folder, and return a way to run Python there."""
    write_manual_files(tmp_path)

    def run(*words):
        environment = os.environ | {"DD_DATA": str(ROOT / "data"), "OMP_NUM_THREADS": "1"}
        done = subprocess.run(
            [sys.executable, *words], cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr[-2000:]
        return done.stdout

    return run


@pytest.mark.timeout(1200)
@pytest.mark.aim
def test_the_latency_study_runs_as_printed(python, tmp_path):
    launch, report, dashboard = arguments_of(PAGE, "dd-lightning")[4:7]
    python("-m", "dd_lightning.cli", *launch)
    said = python("-m", "dd_lightning.cli", *report)
    assert "DDP" in said
    runs, _ = load_results(tmp_path / report[1])
    assert list(runs.status) == ["finished"] * 18 and runs.seconds_to_loss.notna().all()
    for _, baseline in runs[runs.algorithm == "data_parallel"].groupby("seed"):
        assert baseline.validation_loss.nunique() == 1
        assert baseline.sort_values("network.rtt_ms").seconds_to_loss.diff().min() > 0
    shown = shown_of(tmp_path / dashboard[1])
    assert shown.conditions == ["network.rtt_ms"]
    assert shown.settings == ["logger.aim.choices.algorithm"]


@pytest.mark.timeout(1200)
@pytest.mark.aim
def test_the_worked_study_runs_as_printed(python, tmp_path):

    def call(words):
        return python("-m", "dd_lightning.cli", *words)

    launch, dashboard, report, shape = arguments_of(PAGE, "dd-lightning")[:4]
    said, sweep = call(launch), tmp_path / report[1]
    assert all(f"dd-lightning {' '.join(words)}\n" in said for words in (report, dashboard))
    with closing(sqlite3.connect(tmp_path / ".aim" / "run_metadata.sqlite")) as aim:
        runs = {name for (name,) in aim.execute("select name from run")}
    assert len(runs) == 8 and "sync_every=8 lan seed=1" in runs
    trained = stamps(sweep)
    assert "also changed" not in call(report)  # the outer step does not depend on sync_every
    rows = list(csv.DictReader((sweep / "study.csv").read_text().splitlines()))
    assert [(row["runs"], float(row["tokens_mean"])) for row in rows] == [("2", 2 * 160 * 512)] * 4
    for group in read_study(runs_in(sweep)).groups:
        for curve in (curve_of(group, axis) for axis in AXES):
            assert len(curve.x) >= 9
            assert curve.mean[-1] == pytest.approx(group.measures["validation_loss"].mean)
    call(shape)
    assert "steps between merges" in (sweep / "figures" / "study.svg").read_text()
    for name in re.findall(r"`([\w/]+\.(?:pdf|tex|csv|md))`", PAGE.read_text()):
        assert (sweep / name).stat().st_size > 100
    assert stamps(sweep) == trained
