"""How far a merge moves, from the tape and the Θ of a real simulated run."""

from __future__ import annotations

import pytest
import yaml
from study_bias import measure_moves, merges_on, share_of

from dd_lightning.records import read_tape
from dd_lightning.syncer.folder import list_checkpoints
from tests.simulated_runs import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual, pytest.mark.slow]


def test_merges_of_one_learner_spread_more_than_those_of_both(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    simulate(tmp_path / "data", folder, "learners=2", "trainer.max_steps=36")
    values = yaml.safe_load((folder / "config.yaml").read_text())
    both = [m for m in merges_on(read_tape(folder / "tape.jsonl")) if len(m) == 2]
    assert both and share_of(both, "0") == pytest.approx(0.5, abs=0.1)
    kinds = {"both": both, "first": [merge[:1] for merge in both]}
    theta = list_checkpoints(folder / "syncer")[:1]
    moved = measure_moves(values, theta, kinds, "both", draws=4, samples=3)
    same, first = moved["both"], moved["first"]
    assert (same.length, same.bias) == (1.0, 0.0) and same.cosine == pytest.approx(1.0)
    assert first.spread > same.spread > 0
    assert 0.8 < first.cosine <= 1.01 and first.bias < first.spread
