"""A row of docs/results is run again, so that its tables cannot go stale unnoticed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from dd_lightning.lab.report import report_study
from dd_lightning.records import runs_in

pytestmark = [pytest.mark.integration, pytest.mark.slow]
PAGE = Path(__file__).parents[2] / "docs" / "results" / "README.md"
STALE = "docs/results is out of date: run scripts/studies/run_studies.py"


def rows_of(table):
    head, _, *rows = [
        line.strip("| ").split(" | ") for line in table.splitlines() if line.startswith("|")
    ]
    return [dict(zip(head, row, strict=True)) for row in rows]


@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:study.baseline is")  # only one arm is run
def test_the_decoupled_row_of_compare_text_is_current(tmp_path):
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=compare_text"]
    command += ["arm=decoupled", "hydra.launcher.n_jobs=1", f"hydra.sweep.dir={tmp_path}"]
    subprocess.run(command, check=True, timeout=800)
    (found,) = rows_of(report_study(tmp_path, runs_in(tmp_path)).table)
    section = PAGE.read_text().split("<!-- results of compare_text -->")[1].split("<!--")[0]
    (published,) = [row for row in rows_of(section) if row["arm"] == "decoupled"]
    # another CPU rounds otherwise, and training amplifies that
    for column, tolerance in (("validation loss", 0.01), ("sent by learners (MiB)", 0.1)):
        means = [float(row[column].split()[0]) for row in (found, published)]
        assert means[0] == pytest.approx(means[1], abs=tolerance), STALE
