"""The study of model quality: its arithmetic."""

from __future__ import annotations

import math

import pytest
import stored_runs
from study_quality import ALONE, ARMS, SIZES, Arm, Study, table

pytestmark = pytest.mark.unit
TEXT = SIZES["165k"]


def loss_by_tokens(command):
    """Least at a rate of 0.002, and 0.1 lower for twice the tokens."""
    given = dict(one.split("=") for one in command.split())
    factors = ("learners", "task.data.batch_size", "trainer.max_steps")
    off = abs(math.log2(float(given["task.module.optimizer.lr"]) / 0.002))
    return 5 + off - 0.1 * math.log2(math.prod(int(given[key]) for key in factors))


def test_arms_are_tuned_have_equal_tokens_and_are_run_once(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_runs, "train", loss_by_tokens)
    study = Study(TEXT, stored_runs.StoredRuns(tmp_path / "runs.jsonl"), [1])
    assert study.tuned_rate(Arm()) == 0.002 and study.times_sooner(Arm()) == ["4.0"]
    assert all(study.gaps(arm) == [0] for arm in ARMS.values() if arm != ALONE)
    shown = table(study)
    monkeypatch.delattr(stored_runs, "train")
    assert table(Study(TEXT, stored_runs.StoredRuns(tmp_path / "runs.jsonl"), [1])) == shown


def test_nothing_is_sooner_than_a_learner_that_gains_nothing_from_more_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_runs, "train", lambda command: 3.0)
    study = Study(TEXT, stored_runs.StoredRuns(tmp_path / "runs.jsonl"), [1])
    assert study.times_sooner(ALONE) == []
