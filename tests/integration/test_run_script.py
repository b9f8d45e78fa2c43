"""`dd-lightning run`: a Lightning program that knows nothing of us but the strategy's name."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from dd_lightning.experiment.settings.simulated import read_steps
from tests.together import START_TOGETHER

pytestmark = [pytest.mark.integration, pytest.mark.patient]
TIMEOUT_S = 300  # a sixth of it on two quiet cores
SCRIPT = """
import sys
assert "torch" not in sys.modules  # so variables that are set here count
import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader, TensorDataset

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def loss(self, batch):
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[0].sum(1, keepdim=True))

    def training_step(self, batch, _):
        return self.loss(batch)

    def test_step(self, batch, _):
        self.log("loss", self.loss(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)

loader = DataLoader(TensorDataset(torch.randn(256, 4)), batch_size=8)
model = Model()
for steps in map(int, sys.argv[1:]):  # a second `fit` finds its syncer still there
    trainer = pl.Trainer(strategy="decoupled_diloco", max_steps=steps, max_epochs=-1,
                         accelerator="cpu", enable_progress_bar=False, logger=False,
                         enable_checkpointing=False)
    trainer.fit(model, loader)
print("tested", trainer.test(model, loader, verbose=False)[0]["loss"] < 0.1)
"""


def run(folder, *arguments):
    """`dd-lightning run` in this folder."""
    return subprocess.run(
        [sys.executable, "-m", "dd_lightning.cli", "run", "--folder", "run", *arguments],
        cwd=folder,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S + 10)
def test_a_program_that_does_not_take_part_is_told_its_strategy(tmp_path):
    (tmp_path / "train.py").write_text("print('trained alone')")
    done = run(tmp_path, "train.py")
    assert done.returncode == 1
    assert 'ended without joining the run. A Trainer joins with strategy="' in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S + 10)
def test_a_refusal_of_the_scripts_data_ends_the_launch(tmp_path):
    undealt = SCRIPT.replace("fit(model, loader)", "fit(model, torch.randn(9, 1, 8, 4))")
    (tmp_path / "train.py").write_text(undealt)
    done = run(tmp_path, "train.py", "1000000")
    assert done.returncode == 1 and "train on the same batches" in done.stderr


@pytest.mark.timeout(TIMEOUT_S + 10)
def test_a_learner_is_killed_and_all_finish(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.replace("\nloader =", f"{START_TOGETHER}\nloader ="))
    settings = ["chaos.at_step=40", "chaos.not_before=start", "launcher.step_floor_s=0.02"]
    settings += ["launcher.step_log=true"]
    done = run(tmp_path, "--chaos", "kill_learner", *settings, "train.py", "150", "50")
    logs = {path.parent.name: path.read_text() for path in tmp_path.glob("run/learners/*/*.log")}
    assert done.returncode == 0, done.stdout + done.stderr + str(logs)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["status"] == "finished" and summary["rounds"] > 0
    assert [one["joins"] for one in summary["per_learner"].values()] == [2, 3]
    assert all("tested True" in text for text in logs.values())
    assert read_steps(tmp_path / "run" / "learners" / "0")  # `launcher.step_log` holds for scripts
    assert (tmp_path / "run" / "report.html").is_file()


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S + 10)
def test_learners_begin_with_one_seed_and_say_why_they_fail(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, lightning, torch\n"
        "print(torch.rand(1).item(), os.environ['PYTORCH_NVML_BASED_CUDA_CHECK'])\n"
        "raise KeyError('no such column')\n"
    )
    done = run(tmp_path, "train.py")
    logs = [path.read_text().split()[:2] for path in tmp_path.glob("run/learners/*/*.log")]
    assert logs[0][0] == logs[1][0] and logs[0][1] == "1"
    assert done.returncode == 1
    reason = "ended with exit code 1: KeyError: 'no such column'"
    assert f"{reason}; end of" in done.stdout and done.stderr.strip().endswith(reason)


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT_S + 10)
def test_a_finished_run_goes_on_with_the_script_s_new_arguments(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    rounds = []
    for words in (
        ["--learners", "1", "train.py", "60"],
        ["launcher.resume=last", "train.py", "200"],
    ):
        done = run(tmp_path, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        summary = json.loads((tmp_path / "run" / "summary.json").read_text())
        rounds.append(summary["rounds"])
    assert summary["status"] == "finished" and rounds[1] > rounds[0]
    assert "tokens merged: " in done.stdout and "the model: dd-lightning export" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S + 10)
def test_learners_start_while_the_launcher_still_imports(tmp_path):
    first_line = 'import os; print("has a syncer:", os.path.exists("run/syncer/ports.json"))\n'
    first_line += 'print("is told:", os.environ["DD_SYNCER"])\n'
    (tmp_path / "train.py").write_text(first_line + SCRIPT)
    assert run(tmp_path, "train.py", "48").returncode == 0
    logs = [path.read_text() for path in tmp_path.glob("run/learners/*/learner.log")]
    assert [log.count("has a syncer: False") for log in logs] == [1, 1]
    address = json.loads((tmp_path / "run/syncer/ports.json").read_text())["address"]
    assert all(f"is told: {address}\n" in log for log in logs)
