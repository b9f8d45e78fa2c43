"""`dd-lightning launch` on a machine with four GPUs."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys

import pytest

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from tests.gpu.emulator import contexts_in
from tests.sites import commands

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


def test_a_planned_launch_uses_each_sites_gpus_and_merges_its_budget(
    gpus, tmp_path, monkeypatch, capsys
):
    gpus.need(3)
    monkeypatch.chdir(tmp_path)
    log, budget = tmp_path / "contexts", 20_000
    (tmp_path / "sites.yaml").write_text("a: {gpus: 2xH100}\nb: {gpus: 1xH100}")
    words = f"experiment=smoke budget.tokens={budget} hydra.run.dir=run evaluate.accelerator=cpu "
    words += "task.module.gpt.width=32 task.data.max_bytes=300000 task.data.validation_samples=16 "
    words += "task.data.batch_size=2 launcher.listen=tcp://127.0.0.1:0 timeouts.start=600"
    assert main(["estimate", "--json", "--sites=sites.yaml", "--step-s=1", *words.split()]) == 0
    launch = shlex.split(json.loads(capsys.readouterr().out)["plan"]["launch"][-1])
    for name, value in (gpus.environment(log) | {"DD_DATA": str(tmp_path / "data")}).items():
        monkeypatch.setenv(name, value)
    with commands() as run:
        started = [home := run(tmp_path, *launch)]
        home.until(lambda: "site b:" in home.output)
        for site, devices in (("a", "0,1"), ("b", "2")):
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", devices)
            started.append(run(tmp_path, "dd-lightning", "join", f"run/sites/{site}.site"))
        for command in started:
            command.ends_with(0)
    joins = [row for row in read_tape(tmp_path / "run/tape.jsonl") if row["event"] == "join"]
    assert {row["learner"]: row["ranks"] for row in joins} == {"a": 2, "b": 1}
    learners = json.loads((tmp_path / "run/summary.json").read_text())["per_learner"].values()
    assert budget <= sum(one["tokens_merged"] for one in learners) < 1.25 * budget
    if log.exists():
        assert {gpu for its in contexts_in(log).values() for gpu in its} == {0, 1, 2}


def test_a_simulated_sweep_gives_each_job_a_gpu(gpus, tmp_path):
    gpus.need(2)
    log = tmp_path / "contexts"
    words = "launch -m mode=simulate trainer.accelerator=gpu learners=2 trainer.max_steps=12 "
    words += "task.module.gpt.width=32 task.data.max_bytes=300000 task.data.validation_samples=16 "
    words += "algorithm=auto,data_parallel evaluate.points=0 hydra.sweep.dir=sweep "
    words += "hydra/launcher=joblib hydra.launcher.n_jobs=2"
    command = [sys.executable, "-m", "dd_lightning.cli", *words.split()]
    environment = gpus.environment(log) | {"CUDA_VISIBLE_DEVICES": "0,1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "this job has GPU 0" in done.stdout and "this job has GPU 1" in done.stdout
    for job in "01":
        loss = json.loads((tmp_path / "sweep" / job / "summary.json").read_text())["loss"]
        assert loss["validation"] < loss["initial"]
    if log.exists():
        assert sorted(map(sorted, contexts_in(log).values())) == [[0], [1]]
