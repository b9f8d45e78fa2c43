"""The README's first steps work as printed, with the script of docs/own_project.md."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import torch

from dd_lightning.cli import main as dd_lightning
from dd_lightning.records import read_tape
from dd_lightning.syncer.parts import newest_whole
from dd_lightning.theta import load_parameters
from tests.pages import DOCS, EXAMPLES, README, ROOT, arguments_of, fenced

pytestmark = [pytest.mark.integration, pytest.mark.patient]
OWN_PROJECT = DOCS / "own_project.md"
SCRIPT = (EXAMPLES / "train.py").read_text()
STEPS = int(SCRIPT.partition("max_steps=")[2].partition(")")[0])
RUN_S = 240.0  # a tenth of it on two quiet cores


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The folder in which the page's script was run by the page's command."""
    folder = tmp_path_factory.mktemp("readme")
    (folder / "train.py").write_text(SCRIPT)
    [arguments] = arguments_of(OWN_PROJECT, "dd-lightning", "run")
    done = subprocess.run(
        [sys.executable, "-m", "dd_lightning.cli", "run", *arguments],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=RUN_S,
    )
    logs = "".join(log.read_text()[-2000:] for log in folder.rglob("*.log"))
    assert done.returncode == 0, done.stdout + done.stderr + logs
    return folder


def test_the_lines_that_change_are_those_of_the_script():
    [arguments] = arguments_of(README, "dd-lightning", "run")
    assert (ROOT / arguments[-1]).read_text() == SCRIPT
    (change,) = fenced(README, "diff")
    for line in change.splitlines():
        assert (line[1:] in [own.strip() for own in SCRIPT.splitlines()]) == (line[0] == "+"), line


@pytest.mark.timeout(RUN_S + 30)
def test_the_script_runs_as_printed(run):
    summary = json.loads((run / "run" / "summary.json").read_text())
    assert summary["status"] == "finished"
    assert sorted(summary["per_learner"]) == ["0", "1"]
    # The run lasts seconds. A learner that a busy machine starts after it has no step left to make.
    joins = [row for row in read_tape(run / "run" / "tape.jsonl") if row["event"] == "join"]
    in_time = [row["learner"] for row in joins if row["start_step"] < STEPS // 2]
    assert in_time and all(summary["per_learner"][one]["tokens_merged"] > 0 for one in in_time)
    assert summary["merges_per_fragment"]["min"] >= 8


def test_the_exported_model_has_the_loss_of_theta(run, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(run)
    import train

    theta = newest_whole(run / "run" / "syncer")
    [arguments] = arguments_of(OWN_PROJECT, "dd-lightning", "export")
    out = tmp_path / arguments[arguments.index("--out") + 1]
    arguments[arguments.index("--out") + 1] = str(out)
    assert dd_lightning(["export", str(run / arguments[0]), *arguments[1:]]) == 0
    exported = train.Model.load_from_checkpoint(out)
    by_hand = train.Model()
    by_hand.load_state_dict(load_parameters(theta))
    losses = [held_out_loss(model) for model in (exported, by_hand)]
    assert losses[0] == pytest.approx(losses[1], abs=1e-6)
    assert losses[0] < 0.2 * held_out_loss(train.Model())


def held_out_loss(model):
    x = torch.randn(512, 8, generator=torch.Generator().manual_seed(99))
    with torch.no_grad():
        return model.training_step((x, x.sin().sum(1, keepdim=True)), 0).item()
