"""`dd-lightning launch` on a machine with four GPUs."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.gpu.emulator import contexts_in

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]


def test_four_learners_train_on_four_devices(gpus, tmp_path):
    gpus.need(4)
    log, folder = tmp_path / "contexts", tmp_path / "run"
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "experiment=smoke", "learners=4"]
    command += ["trainer.max_steps=24", "task.module.gpt.width=32", "task.data.max_bytes=300000"]
    command += ["task.data.validation_samples=16", f"hydra.run.dir={folder}"]
    own = {"DD_DATA": str(tmp_path / "data"), "CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    done = subprocess.run(command, env=gpus.environment(log) | own, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "learner 0: 0; learner 1: 1; learner 2: 2; learner 3: 3; evaluator: 3" in done.stdout
    for learner in folder.glob("learners/*/learner.log"):
        assert "GPU available: True (cuda), used: True" in learner.read_text()
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["loss"]["validation"] < summary["loss"]["initial"]
    assert all(one["tokens_merged"] for one in summary["per_learner"].values())
    if log.exists():  # the emulator's: no process has a context on another's GPU, the syncer none
        assert sorted(map(sorted, contexts_in(log).values())) == [[0], [1], [2], [3], [3]]
