"""`syncers=2` with real processes: on this machine, with a site, on Slurm and on Ray."""

from __future__ import annotations

import json
import os
import shutil
import signal

import psutil
import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.records import read_tape
from dd_lightning.syncer.history import read_history
from dd_lightning.syncer.parts import (
    find_checkpoint,
    syncer_folders,
)
from dd_lightning.theta import read_checkpoint
from dd_lightning.transport.addresses import Ports, free_pair
from tests.integration.test_cluster_runs import RUN_S, Launched
from tests.sites import LOOPBACK, commands
from tests.slurm_cluster import SlurmCluster
from tests.support.ray_cluster import in_a_process_with_ray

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


def rows(run, event):
    tape = run / "tape.jsonl"
    return [one for one in read_tape(tape) if one["event"] == event] if tape.exists() else []


def newest_step(run):
    return next((one.step for one in read_history(run / "syncer")), 0)


def until_both_save(run):
    """Wait for a new checkpoint, and return its step."""
    before = newest_step(run.folder)
    return run.until(lambda: (step := newest_step(run.folder)) > before and step)


def kill_syncer(run, index):
    os.kill(Ports.read(syncer_folders(run)[index]).pid, signal.SIGKILL)


def check_the_end(run, steps):
    """Both parts are of the last step, and the export and the summary have both."""
    assert newest_step(run) == steps
    assert main(["export", str(run), "--format=state_dict", f"--out={run}/model.pt"]) == 0
    exported = torch.load(run / "model.pt")
    for file in find_checkpoint(syncer_folders(run)[0]).files:
        part = read_checkpoint(file).whole
        assert part
        for tensor in part.values():
            assert any(torch.equal(tensor, one) for one in exported.values())
    summary = json.loads((run / "summary.json").read_text())
    assert summary["status"] == "finished"
    assert summary["parameters_sha256"] and {row["fragment"] % 2 for row in rows(run, "merge")} == {
        0,
        1,
    }


def test_kills_a_rollback_and_a_resume_with_a_thin_site(tmp_path, capsys):
    folder = tmp_path / "run"
    options = ("syncers=2", "algorithm=auto", *THIN, "launcher.max_restarts=3")
    options += ("launcher.step_floor_s=0.15", "trainer.max_steps=100000")
    with Launched(folder, os.environ, *options, "checkpoint.keep=100") as run:
        early = until_both_save(run)
        run.until(lambda: any(one["learner"] == "1" for one in run.events("link")))
        for index in (0, 1):
            kill_syncer(folder, index)
            run.until(lambda: len(rows(folder, "syncer_start")) == 2 + index)  # noqa: B023
            until_both_save(run)
        family = psutil.Process(run.process.pid).children(recursive=True)
        next(one for one in family if "--learner 0" in " ".join(one.cmdline())).kill()
        run.until(lambda: len({one["incarnation"] for one in rows(folder, "join")}) == 3)
        assert main(["rollback", str(folder), "--to-step", str(early)]) == 0
        assert rows(folder, "rollback")[0]["to_step"] == early
        until_both_save(run)
        capsys.readouterr()
        assert main(["status", str(folder), "--json"]) == 0
        assert len(json.loads(capsys.readouterr().out)["versions"]) == 6
        assert main(["stop", str(folder)]) == 0
        assert run.process.wait(RUN_S) == 130, run.said()
    end = newest_step(folder) + 60
    shutil.rmtree(folder / "shard-1-of-2")
    with Launched(folder, os.environ, "launcher.resume=last", f"trainer.max_steps={end}") as run:
        loss = run.summary()["loss"]
        assert loss["validation"] < loss["initial"]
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


def test_a_further_syncer_joins_from_another_machine_with_its_one_file(tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM)
    (machine := tmp_path / "machine").mkdir()
    sites = tmp_path / "run" / "sites"
    address = f"tcp://127.0.0.2:{free_pair('127.0.0.2')}"
    with commands() as start:
        words = (
            "--sites=oslo",
            "--folder=run",
            "syncers=2",
            f"launcher.other_syncers=['{address}']",
        )
        home = start(tmp_path, "dd-lightning", "run", *words, LOOPBACK, "train.py")
        home.until((sites / "oslo.site").exists)
        shutil.copy(sites / "syncer-1.key", machine)
        further = start(machine, "dd-lightning", "join", "syncer-1.key")
        further.until(lambda: "listens" in further.output)
        assert f"listens at {address}" in further.output  # a rehearsal stays on loopback
        site = start(tmp_path, "dd-lightning", "join", sites / "oslo.site")
        home.until(lambda: len(rows(tmp_path / "run", "merge")) > 12)
        (folder,) = machine.glob("outputs/*/shard-1-of-2/syncer")
        os.kill(Ports.read(folder).pid, signal.SIGKILL)
        for command in (site, home, further):
            command.ends_with(0)
    assert len(rows(tmp_path / "run", "syncer_start")) == 2
    shutil.rmtree(machine)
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
    assert loss["validation"] < loss["initial"] and len(rows(run.folder, "syncer_start")) == 2
    check_the_end(run.folder, 400)


@in_a_process_with_ray
def test_on_ray_they_end_with_a_script(tmp_path):
    from ray.cluster_utils import Cluster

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
