"""A row of docs/results is run again, so that its tables cannot go stale unnoticed."""

from __future__ import annotations

import subprocess
import sys

import pytest
import study_intervals as intervals
from stored_runs import StoredRuns, command_of, train
from study_rates import PLAIN, TASKS

from dd_lightning.lab.report.study_report import report_study
from dd_lightning.records import read_tape
from dd_lightning.records.tape import runs_in

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.slow]


def rows_of(table):
    head, _, *rows = [
        line.strip("| ").split(" | ") for line in table.splitlines() if line.startswith("|")
    ]
    return [dict(zip(head, row, strict=True)) for row in rows]


def warns_of_overshoot(run):
    warnings = [row["text"] for row in read_tape(run / "tape.jsonl") if row["event"] == "warning"]
    return any("merges keep making the learners' loss worse" in text for text in warnings)


@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:study.baseline is")  # only one arm is run
def test_the_grace_window_merges_nearly_all_of_eight_unequal_learners(tmp_path):
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=heterogeneous"]
    command += [
        "study.arm=first_and_grace",
        "seed=1",
        "hydra.launcher.n_jobs=1",
        f"hydra.sweep.dir={tmp_path}",
    ]
    subprocess.run(command, check=True, timeout=800)
    (found,) = rows_of(report_study(tmp_path, runs_in(tmp_path)).table)
    assert float(found["contributors"].split()[0]) == pytest.approx(7.93, abs=0.1)
    assert not any(map(warns_of_overshoot, runs_in(tmp_path)))


@pytest.mark.timeout(900)
def test_the_papers_outer_step_is_warned_of_in_the_first_ninth_of_a_long_run(tmp_path):
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=compare_text"]
    command += ["arm=decoupled", "seed=11", "trainer.max_steps=7200", "budget.tokens=780000"]
    command += ["task.module.optimizer.kind=muon", "task.module.optimizer.schedule=cosine"]
    command += ["algorithm=paper", "algorithm.clock=own", f"hydra.sweep.dir={tmp_path}"]
    subprocess.run(command, check=True, timeout=800)
    (run,) = runs_in(tmp_path)
    assert warns_of_overshoot(run)


@pytest.mark.timeout(900)
def test_two_learners_at_a_low_rate_end_below_one_plain_trainer():
    best_rate = 0.016  # of one Trainer, as study_rates.py finds it
    given = TASKS["tabular"].at(best_rate / 32) | {"seed": 1, "learners": 2}
    assert train(command_of(given)) < train(command_of(given | PLAIN))


@pytest.mark.timeout(900)
def test_a_stored_run_of_the_default_repeats():
    given = intervals.CASES["adamw"].cell(24) | {"seed": 1}
    stored = StoredRuns(intervals.RESULTS, trains=False).loss(given)
    # Another CPU rounds differently, which acts like another seed.
    assert train(command_of(given)) == pytest.approx(stored, rel=0.02)
