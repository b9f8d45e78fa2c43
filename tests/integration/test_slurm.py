"""`launcher=slurm` on a real Slurm, with stubs as its processes, so that a test takes seconds."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import Settings, check_settings
from dd_lightning.launch.clusters.engine import NoAnswer, RunProcesses
from dd_lightning.launch.clusters.slurm import Slurm
from tests.slurm_cluster import PREEMPTING, SlurmCluster

pytestmark = [pytest.mark.integration, pytest.mark.patient]
WAIT_S = 60.0
HEAD = """
trap 'bash -c "$DD_RETURNS" && echo moved >> {0}/head; exit 75' TERM
echo begin >> {0}/head; until [ -e {0}/end ]; do sleep 0.1; done
"""
LEARNER = """
me={0}/learner-$DD_LEARNER; [ -r $DD_KEY ] || exit 2; [ $DD_SYNCER = {0} ] || exit 2
trap 'if bash -c "$DD_RETURNS"; then echo moved >> $me; else echo left >> $me; fi; exit 130' TERM
echo "begin $SLURM_PROCID/$SLURM_NTASKS $OWN" >> $me; while [ ! -e $me.crash ]; do sleep 0.1; done
rm $me.crash; exit 7
"""


def settings_of(*overrides: str) -> Settings:
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        config = compose("config", ["launcher=slurm", *overrides])
    return check_settings(OmegaConf.to_container(config, resolve=True))


def said(file: Path, lines: list[str]) -> None:
    """Wait until the file has these lines."""
    deadline = time.monotonic() + WAIT_S
    while (found := file.read_text().splitlines() if file.exists() else []) != lines:
        assert time.monotonic() < deadline, (file.name, found)
        time.sleep(0.1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SlurmCluster(tmp_path_factory.mktemp("slurm"), nodes=3, more=PREEMPTING) as cluster:
        before = dict(os.environ)
        os.environ.update(cluster.environment)
        yield cluster
        os.environ.clear()
        os.environ.update(before)


def test_what_a_run_is_told_to_slurm(cluster, tmp_path) -> None:
    options = ["launcher.setup='export OWN=set'", "learners=2", "algorithm.max_learners=8"]
    settings = settings_of(*options)
    (tmp_path / "keys").mkdir()
    for name in range(8):
        (tmp_path / "keys" / f"learner-{name}.key").touch()
    engine = Slurm(tmp_path)
    assert engine.states() == {}
    commands = [("bash", "-c", text.format(tmp_path)) for text in (HEAD, LEARNER)]
    engine.submit(settings, RunProcesses(tmp_path, *commands))
    head, first, second = (tmp_path / name for name in ("head", "learner-0", "learner-1"))
    begin = "begin 0/1 set"
    said(head, ["begin"])
    said(first, [begin])
    said(second, [begin])
    assert engine.states() == dict.fromkeys(("syncer", "learner 0", "learner 1"), "running")

    (tmp_path / "learner-0.crash").touch()  # is started again where it was
    said(first, [begin] * 2)
    job = cluster.run("squeue", "-h", f"--name={engine.names['syncer']}", "-o", "%A")
    cluster.run("scontrol", "requeue", job)
    said(head, ["begin", "moved", "begin"])
    array = cluster.run("squeue", "-h", f"--name={engine.names['learner']}", "-o", "%F")
    cluster.run("scontrol", "requeue", f"{array.split()[0]}_1")
    said(second, [begin, "moved", begin])
    cluster.run("scancel", f"{array.split()[0]}_0")
    said(first, [begin] * 2 + ["left"])
    cluster.run("sbatch", "--array=7", str(tmp_path / "slurm" / "learner.sh"))
    said(tmp_path / "learner-7", [begin])

    (tmp_path / "end").touch()  # whoever is left then is ended
    said(tmp_path / "learner-7", [begin, "left"])
    said(second, [begin, "moved", begin, "left"])
    deadline = time.monotonic() + WAIT_S
    while engine.states():
        assert time.monotonic() < deadline, engine.states()
        time.sleep(0.2)


SLOW_SAVER = """
me={0}/learner-$DD_LEARNER
save() {{
  trap '' TERM; bash -c "$DD_RETURNS" && how=moved code=75 || how=left code=130
  sleep 13; echo "saved and $how" >> $me; exit $code
}}
trap save TERM
echo begin >> $me; while :; do sleep 0.1; done
"""


@pytest.mark.slow
def test_a_learner_saves_for_longer_than_slurm_waits_for_a_job_that_it_ends(cluster, tmp_path):
    """The cluster's KillWait is 10 s."""
    engine = Slurm(tmp_path)
    commands = [("bash", "-c", text.format(tmp_path)) for text in (HEAD, SLOW_SAVER)]
    engine.submit(settings_of("learners=1"), RunProcesses(tmp_path, *commands))
    learner = tmp_path / "learner-0"
    said(learner, ["begin"])
    array = cluster.run("squeue", "-h", f"--name={engine.names['learner']}", "-o", "%F")
    cluster.run("scancel", "--batch", "--signal=USR1", array)  # as before the time limit
    said(learner, ["begin", "saved and moved", "begin"])
    engine.cancel()
    said(learner, ["begin", "saved and moved", "begin", "saved and left"])
    until_empty(engine)


def test_what_slurm_refuses_is_told_and_nothing_is_left(cluster, tmp_path) -> None:
    settings = settings_of("++launcher.learner.partition=gpux")
    engine = Slurm(tmp_path)
    with pytest.raises(ValueError, match=r"launcher.learner.\*.*invalid partition"):
        engine.submit(settings, RunProcesses(tmp_path, ["true"], ["true"]))
    assert set(engine.states().values()) <= {"completing"}  # for a moment, of what was cancelled


def until_empty(engine: Slurm) -> None:
    deadline = time.monotonic() + WAIT_S
    while engine.states():
        assert time.monotonic() < deadline, engine.states()
        time.sleep(0.2)


@pytest.mark.slow
def test_text_stays_text_and_jobs_are_found_whatever_the_profile(cluster, tmp_path, monkeypatch):
    folder = tmp_path / "my run's $5 `pwd` 10%jobs #1"
    folder.mkdir()
    comment = 'my "run" #1'
    profile = {"SQUEUE_PARTITION": "owner", "SBATCH_PARTITION": "owner", "SBATCH_EXPORT": "NONE"}
    for name, value in (profile | {"SBATCH_WAIT": "1", "SCANCEL_PARTITION": "owner"}).items():
        monkeypatch.setenv(name, value)
    options = [f"++launcher.{part}.partition=all" for part in ("syncer", "learner")]
    options += [f"++launcher.{part}.job_name=mine" for part in ("syncer", "learner")]
    options += [f"++launcher.learner.comment='{comment}'", "++launcher.learner.time=12:00:00"]
    head = ["/bin/sh", "-c", 'until [ -e "$0/end" ]; do sleep 0.1; done', str(folder)]
    learner = ["/bin/sh", "-c", 'echo "$DD_SYNCER"; echo "$DD_KEY"; sleep 600']
    Slurm(folder).submit(settings_of("learners=1", *options), RunProcesses(folder, head, learner))
    (tmp_path / "link").symlink_to(folder)
    engine = Slurm(tmp_path / "link")  # as a later launcher, which names the folder otherwise
    said(engine.log("learner 0"), [str(folder), f"{folder}/keys/learner-0.key"])
    cluster.run("sbatch", "--array=1", str(folder / "slurm" / "learner.sh"))
    said(engine.log("learner 1"), [str(folder), f"{folder}/keys/learner-1.key"])
    assert engine.states() == dict.fromkeys(("syncer", "learner 0", "learner 1"), "running")
    shown = cluster.run("squeue", "-h", "--name=mine", "--format=%P %l %k").splitlines()
    assert shown.count(f"all 12:00:00 {comment}") == 2 and len(shown) == 3
    (folder / "end").touch()
    until_empty(engine)
    assert (folder / "jobs" / "learner-0").read_text() == "130\n"


@pytest.mark.slow
def test_a_controller_that_stands_still_gives_no_answer(cluster, tmp_path) -> None:
    settings = settings_of("learners=1", "++launcher.syncer.partition=closed")
    Slurm(tmp_path).submit(settings, RunProcesses(tmp_path, ["true"], ["true"]))
    engine = Slurm(tmp_path)
    with cluster.standing_still(), pytest.raises(NoAnswer, match="timed out"):
        engine.states()
    assert engine.states().keys() == {"syncer", "learner 0"}
    engine.cancel()
    until_empty(engine)


@pytest.mark.slow
def test_preemption_with_a_grace_time_is_a_move(cluster, tmp_path) -> None:
    options = [f"++launcher.{part}.partition=lent" for part in ("syncer", "learner")]
    options += ["++launcher.syncer.nodelist=n1", "++launcher.learner.nodelist=n2", "learners=1"]
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys" / "learner-0.key").touch()
    commands = [("bash", "-c", text.format(tmp_path)) for text in (HEAD, LEARNER)]
    engine = Slurm(tmp_path)
    engine.submit(settings_of(*options), RunProcesses(tmp_path, *commands))
    head, learner, begin = tmp_path / "head", tmp_path / "learner-0", "begin 0/1 "
    said(learner, [begin])
    cluster.preempt("n1")
    cluster.preempt("n2")
    said(head, ["begin", "moved", "begin"])
    said(learner, [begin, "moved", begin])
    assert (tmp_path / "jobs" / "learner-0").read_text() == ""
    (tmp_path / "end").touch()
    until_empty(engine)
