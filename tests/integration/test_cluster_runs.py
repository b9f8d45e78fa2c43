"""Whole experiments on a real Slurm and a real Ray, whose nodes are all this machine: they are
killed and moved, and every token is accounted for.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self

import psutil
import pytest

from dd_lightning.records import read_tape
from tests.pages import ROOT
from tests.slurm_cluster import PREEMPTING, SlurmCluster
from tests.support.ray_cluster import in_a_process_with_ray

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]
WAIT_S, RUN_S = 240.0, 600.0
LEARNER = "dd_lightning.experiment.training.learner"
PROGRAM = """
import os, sys
import lightning.pytorch as pl
from lightning.pytorch.demos.boring_classes import BoringModel

if os.environ["DD_LEARNER"] == "1":
    sys.exit(2)
pl.Trainer(strategy="decoupled_diloco", max_steps=int(sys.argv[1])).fit(BoringModel())
"""


class Launched:
    """`dd-lightning launch`, with what a test looks at meanwhile."""

    def __init__(self, folder: Path, environment: Mapping[str, str], *options: str) -> None:
        self.folder = folder
        self._log = folder.with_suffix(".log")
        words = ("launch", "experiment=smoke", f"hydra.run.dir='{folder}'", *options)
        with open(self._log, "ab") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dd_lightning.cli", *words],
                env={**environment, "OMP_NUM_THREADS": "1", "DD_DATA": str(ROOT / "data")},
                stdout=out,
                stderr=out,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Nothing of a test that has failed stays."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()

    def events(self, kind: str) -> list[dict[str, Any]]:
        tape = self.folder / "tape.jsonl"
        return [one for one in read_tape(tape) if one["event"] == kind] if tape.exists() else []

    def until(self, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_S
        while not (found := condition()):
            assert time.monotonic() < deadline and self.process.poll() is None, self.said()
            time.sleep(0.5)
        return found

    def until_merges(self, more: int) -> None:
        """So many more, with both learners at work."""
        before = len(self.events("merge"))
        self.until(lambda: len(self.events("merge")) >= before + more)

    def said(self) -> str:
        logs = [self._log, *self.folder.glob("slurm/*.log"), *self.folder.glob("ray/*.log")]
        return "\n".join(f"== {log}\n{log.read_text()[-3000:]}" for log in logs)

    def learner(self, name: str) -> psutil.Process:
        """The process of a learner's rank."""
        for process in psutil.process_iter(["cmdline", "environ"]):
            words, environment = process.info["cmdline"] or [""], process.info["environ"] or {}
            is_ours = words[0] == sys.executable and f"{self.folder}/config.yaml" in words
            if is_ours and LEARNER in words and environment.get("DD_LEARNER") == name:
                return process
        raise AssertionError(f"learner {name} is not running")

    def summary(self) -> dict[str, Any]:
        """Once it has finished, with every account exact."""
        assert self.process.wait(RUN_S) == 0, self.said()
        found = json.loads((self.folder / "summary.json").read_text())
        assert found["status"] == "finished" and (self.folder / "report.html").exists()
        for learner in found["per_learner"].values():
            for row in learner["ledger"]:
                parts = row["merged"] + row["lost"] + row["pending"]
                assert row["processed"] == pytest.approx(parts)
        return found


@pytest.fixture(scope="module")
def slurm(tmp_path_factory) -> Iterator[SlurmCluster]:
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), nodes=4) as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.patient
def test_a_killed_learner_and_a_syncer_that_moves(slurm, tmp_path) -> None:
    options = ("launcher=slurm", "trainer.max_steps=400")
    with Launched(tmp_path / "run", slurm.environment, *options) as run:
        run.until(lambda: len({one["learner"] for one in run.events("join")}) == 2)
        run.until_merges(6)
        run.learner("0").send_signal(signal.SIGKILL)
        (syncer,) = (line.split() for line in jobs(slurm) if line.startswith("syncer"))
        slurm.run("scontrol", "update", f"NodeName={syncer[2]}", "State=DRAIN", "Reason=test")
        slurm.run("scontrol", "requeue", syncer[1])
        found = run.summary()
        slurm.run("scontrol", "update", f"NodeName={syncer[2]}", "State=RESUME")
        assert found["per_learner"]["0"]["joins"] >= 2
        assert len(run.events("syncer_start")) == 2
        before = [one for one in run.events("merge") if one["epoch"] == 1][-1]
        first = next(one for one in run.events("merge") if one["epoch"] == 2)
        print(
            f"merges again {first['t_s'] - before['t_s']:.1f} s after the last one before the move"
        )


@pytest.mark.slow
@pytest.mark.patient
def test_any_program_on_slurm_one_of_whose_learners_fails(slurm, tmp_path) -> None:
    """The run ends when all jobs have, and waits an hour for nobody."""
    (tmp_path / "train.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "dd_lightning.cli", "run", "--launcher", "slurm"]
    command += ["--folder", str(tmp_path / "run"), "train.py", "200"]
    environment = {**slurm.environment, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, timeout=RUN_S)
    assert done.returncode == 0
    found = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert found["status"] == "finished" and found["per_learner"]["0"]["steps"] == 200
    codes = {file.name: file.read_text().strip() for file in (tmp_path / "run" / "jobs").iterdir()}
    assert codes == {"learner-0": "0", "learner-1": "2"}


def jobs(slurm: SlurmCluster) -> list[str]:
    """Lines of role, job and node."""
    lines = slurm.run("squeue", "-h", "-r", "-o", "%j %i %N").splitlines()
    return [line.partition("-")[2].partition("-")[2] for line in lines]


@pytest.mark.slow
def test_a_time_limit_and_then_a_dead_node_under_a_learner_over_two(slurm, tmp_path) -> None:
    setup = "launcher.setup='export MASTER_ADDR=127.0.0.1'"  # names of nodes are not known here
    options = ("learners=1", "launcher.learner.nodes=2", setup)
    with Launched(tmp_path / "run", slurm.environment, "launcher=slurm", *options) as run:
        run.until_merges(4)
        (learner,) = (line.split() for line in jobs(slurm) if line.startswith("learner"))
        # as Slurm does a minute before the limit
        slurm.run("scancel", "--batch", "--signal=USR1", learner[1])
        run.until(lambda: len(run.events("join")) == 2)
        run.until_merges(4)
        (learner,) = (line.split() for line in jobs(slurm) if line.startswith("learner"))
        node = slurm.run("scontrol", "show", "hostnames", learner[2]).splitlines()[1]
        slurm.kill_node(node)
        found = run.summary()
        slurm.start_node(node)
        only = found["per_learner"]["0"]
        assert only["ranks"] == 2 and only["joins"] >= 3


@pytest.mark.slow
@pytest.mark.patient
@in_a_process_with_ray
def test_ray_places_a_learner_anew_when_its_node_dies(tmp_path) -> None:
    from ray.cluster_utils import Cluster

    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 2})
    try:
        nodes = [cluster.add_node(num_cpus=0, resources={"gpu_node": 1}) for _ in range(3)]
        environment = os.environ | {"RAY_ADDRESS": cluster.address}
        options = "launcher.learner={num_cpus: 0, resources: {gpu_node: 1}}"
        with Launched(tmp_path / "run", environment, "launcher=ray", options) as run:
            run.until(lambda: len({one["learner"] for one in run.events("join")}) == 2)
            run.until_merges(6)
            parents = [parent.pid for parent in run.learner("0").parents()]
            owner = next(
                node
                for node in nodes
                if any(one.process.pid in parents for one in node.all_processes["raylet"])
            )
            run.learner("0").kill()
            cluster.remove_node(owner, allow_graceful=False)
            assert run.summary()["per_learner"]["0"]["joins"] >= 2
    finally:
        cluster.shutdown()


@pytest.mark.slow
@pytest.mark.patient
def test_a_sweep_is_queued_and_found_again_after_the_launcher_was_killed(tmp_path) -> None:
    sweep = tmp_path / "sweep"
    command = [sys.executable, "-m", "dd_lightning.cli", "launch", "-m", "experiment=smoke"]
    command += ["launcher=slurm", "trainer.max_steps=100", "seed=1,2,3,4"]
    command += [f"hydra.sweep.dir={sweep}"]
    with SlurmCluster(tmp_path / "slurm", nodes=3) as cluster:  # the four syncers fill two
        environment = {**cluster.environment, "OMP_NUM_THREADS": "1", "DD_DATA": str(ROOT / "data")}
        killed = subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)
        deadline = time.monotonic() + WAIT_S
        while not jobs(cluster):
            assert time.monotonic() < deadline and killed.poll() is None
            time.sleep(0.2)
        killed.kill()
        killed.wait()
        # No job starts meanwhile, so the queue does not depend on how quickly the runs end.
        cluster.run("scontrol", "update", "PartitionName=all", "State=DOWN")
        subprocess.run([*command, "launcher.wait=false"], env=environment, check=True)
        names = {line.split()[0] for line in cluster.run("squeue", "-h", "-o", "%j").splitlines()}
        assert len(names) >= 4  # several runs are there at once, with jobs of two kinds
        cluster.run("scontrol", "update", "PartitionName=all", "State=UP")
        subprocess.run(command, env=environment, check=True, timeout=RUN_S)
    ended = [json.loads(file.read_text())["status"] for file in sweep.glob("*/summary.json")]
    assert ended == ["finished"] * 4
    report = [sys.executable, "-m", "dd_lightning.cli", "report", str(sweep)]
    subprocess.run(report, check=True, timeout=WAIT_S)
    assert (sweep / "study.html").exists()


@pytest.mark.slow
def test_syncer_and_learner_are_preempted_with_a_grace_time(tmp_path) -> None:
    options = [f"launcher.{part}.partition=lent" for part in ("syncer", "learner")]
    options += ["launcher.syncer.nodelist=n1", "launcher.learner.nodelist=n2", "learners=1"]
    options += ["launcher=slurm", "trainer.max_steps=400", "task.module.gpt.width=32"]
    with (
        SlurmCluster(tmp_path / "slurm", nodes=2, more=PREEMPTING) as slurm,
        Launched(tmp_path / "my run $5", slurm.environment, *options) as run,
    ):
        run.until_merges(3)
        slurm.preempt("n2")
        run.until(lambda: len(run.events("join")) == 2)
        run.until_merges(3)
        slurm.preempt("n1")
        only = run.summary()["per_learner"]["0"]
        assert only["steps"] == 400 and len(run.events("syncer_start")) == 2
        assert len(run.events("leave")) <= 1  # at its end; it said no goodbye when it was moved
        assert run.events("join")[1]["state_from"] == "checkpoint"
