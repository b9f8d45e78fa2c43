"""`syncers=2` with real processes: on this machine, with a site, on Slurm and on Ray."""

from __future__ import annotations

import json
import os
import signal

import psutil
import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from dd_lightning.syncer.parts import common_files, saved_steps, syncer_folders
from dd_lightning.theta import read_checkpoint
from dd_lightning.transport import Ports
from tests.integration.test_cluster_runs import RUN_S, Launched
from tests.sites import LOOPBACK, commands
from tests.slurm_cluster import SlurmCluster
from tests.support.ray_cluster import ray_environment

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.patient,
    pytest.mark.timeout(1500),
]
PROGRAM = """
import time, dd_lightning, torch
model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(12)))
optimizer = torch.optim.AdamW(model.parameters())
with dd_lightning.Learner(model, optimizer, max_steps=100) as learner:
    while not learner.done:
        model(torch.randn(2, 16)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=2)
        time.sleep(0.05)
"""
THIN = ("network=us_eu", "network.links.us_east-eu_west.mbit_s=0.3")  # learner 1


def rows(run, index, event):
    tape = syncer_folders(run)[index].with_name("tape.jsonl")
    return [one for one in read_tape(tape) if one["event"] == event] if tape.exists() else []


def newest_steps(run):
    return [next((one.step for one in saved_steps(f).values()), 0) for f in syncer_folders(run)]


def until_both_save(run):
    """Wait for a new checkpoint of a common step, and return that step."""
    before = max(newest_steps(run.folder))
    return run.until(
        lambda: min(steps := newest_steps(run.folder)) == max(steps) > before and steps[0]
    )


def kill_syncer(run, index):
    os.kill(Ports.read(syncer_folders(run)[index]).pid, signal.SIGKILL)


def check_the_end(run, steps):
    """Both parts are of the last step, and the export and the summary have both."""
    assert newest_steps(run) == [steps] * 2
    assert main(["export", str(run), "--format=state_dict", f"--out={run}/model.pt"]) == 0
    exported = torch.load(run / "model.pt")
    for file in common_files(run):
        part = read_checkpoint(file).whole
        assert part
        for tensor in part.values():
            assert any(torch.equal(tensor, one) for one in exported.values())
    summary = json.loads((run / "summary.json").read_text())
    assert summary["status"] == "finished"
    assert summary["rounds"] > len(rows(run, 0, "merge"))


def test_kills_a_rollback_and_a_resume_with_a_thin_site(tmp_path, capsys):
    folder = tmp_path / "run"
    options = ("syncers=2", "algorithm=auto", *THIN, "launcher.max_restarts=3")
    options += ("launcher.step_floor_s=0.15", "trainer.max_steps=100000")
    with Launched(folder, os.environ, *options, "checkpoint.keep=100") as run:
        early = until_both_save(run)
        run.until(lambda: any(one["learner"] == "1" for one in run.events("link")))
        for index in (0, 1):
            kill_syncer(folder, index)
            run.until(lambda: len(rows(folder, index, "syncer_start")) == 2)  # noqa: B023
            until_both_save(run)
        family = psutil.Process(run.process.pid).children(recursive=True)
        next(one for one in family if "--learner 0" in " ".join(one.cmdline())).kill()
        run.until(lambda: len({one["incarnation"] for one in rows(folder, 1, "join")}) == 3)
        assert main(["rollback", str(folder), "--to-step", str(early)]) == 0
        assert [rows(folder, index, "rollback")[0]["to_step"] for index in (0, 1)] == [early] * 2
        until_both_save(run)
        capsys.readouterr()
        assert main(["status", str(folder), "--json"]) == 0
        assert len(json.loads(capsys.readouterr().out)["versions"]) == 6
        assert main(["stop", str(folder)]) == 0
        assert run.process.wait(RUN_S) == 130, run.said()
    end = max(newest_steps(folder)) + 60
    common_files(folder)[1].unlink()  # as if the second syncer had died before it saved
    with Launched(folder, os.environ, "launcher.resume=last", f"trainer.max_steps={end}") as run:
        loss = run.summary()["loss"]
        assert loss["validation"] < loss["initial"]
    assert "which all have saved" in folder.with_suffix(".log").read_text()
    check_the_end(folder, end)
    assert main(["report", str(folder)]) == 0


def test_a_site_joins_both_with_its_one_file(tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    file = tmp_path / "run" / "sites" / "oslo.site"
    with commands() as start:
        words = ("--sites=oslo", "--folder=run", "syncers=2", LOOPBACK, "train.py")
        home = start(tmp_path, "dd-lightning", "run", *words)
        home.until(file.exists)
        start(tmp_path, "dd-lightning", "join", file).ends_with(0)
        home.ends_with(0)
    check_the_end(tmp_path / "run", 100)


def test_on_slurm_each_is_a_job_that_is_started_again(tmp_path):
    options = ("launcher=slurm", "syncers=2", "learners=1", "trainer.max_steps=400")
    options += ("launcher.listen=tcp://127.0.0.1:0", "timeouts.flush=300")
    with (
        SlurmCluster(tmp_path / "slurm", nodes=3) as slurm,
        Launched(tmp_path / "run", slurm.environment, *options) as run,
    ):
        until_both_save(run)
        assert len(slurm.run("squeue", "-h", "-r").splitlines()) == 3
        kill_syncer(run.folder, 1)
        loss = run.summary()["loss"]
    assert loss["validation"] < loss["initial"] and len(rows(run.folder, 1, "syncer_start")) == 2
    check_the_end(run.folder, 400)


def test_on_ray_they_end_with_a_script(tmp_path, monkeypatch):
    from ray.cluster_utils import Cluster

    for name, value in ray_environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    (script := tmp_path / "train.py").write_text(PROGRAM)
    node = {"num_cpus": 3, "include_dashboard": False, "node_ip_address": "127.0.0.1"}
    cluster = Cluster(initialize_head=True, head_node_args=node)
    try:
        words = ("--launcher=ray", "--learners=1", "--folder=run", "syncers=2", LOOPBACK)
        words += ("launcher.syncer.num_cpus=1", script)
        with commands() as start:
            start(tmp_path, "dd-lightning", "run", *words, RAY_ADDRESS=cluster.address).ends_with(0)
    finally:
        cluster.shutdown()
    assert (tmp_path / "run" / "jobs" / "syncer-1").read_text() == "0"
    check_the_end(tmp_path / "run", 100)
