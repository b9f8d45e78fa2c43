"""What Slurm and Ray are told of a run, and what Ray's tasks start again. No cluster is started."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from hydra import compose, initialize_config_module
from omegaconf import OmegaConf

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.launch.clusters.slurm_scripts import FATE, FATE_FILE, BatchScripts, sbatch_options
from dd_lightning.supervision.restarts import Restarts
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
NAMES = {"syncer": "s", "learner": "l"}


def scripts_of(folder, values):
    processes = RunProcesses(folder, ["true"], ["true"])
    return BatchScripts(check_settings(values), processes, folder / "slurm", NAMES)


def test_a_rank_for_each_gpu_however_they_are_booked(tmp_path):
    values = resolved("launcher=slurm", "learner=ddp")
    for options, ranks in [
        ({}, 2),
        ({"gpus_per_node": "a100:8"}, 8),
        ({"gpus-per-node": "a100:2,h100:1"}, 3),
        ({"gres": "gpu:a100:4,tmp:100"}, 4),
        ({"gres": "gpu"}, 1),
        ({"gpus": 16, "nodes": 2}, 8),
        ({"gpus_per_node": 8, "ntasks_per_node": 1}, 1),
        ({"gpus": 4, "ntasks": 4}, None),
    ]:
        values["launcher"]["learner"] = options
        assert scripts_of(tmp_path, values).options("learner").get("ntasks_per_node") == ranks


def test_an_option_is_one_word_of_its_line():
    options = {"comment": 'my "run" #1', "exclusive": True, "qos": None, "constraint": ["a", "b"]}
    assert sbatch_options(options).splitlines() == [
        r'#SBATCH --comment="my \"run\" #1"',
        "#SBATCH --exclusive",
        "#SBATCH --constraint=a,b",
    ]
    with pytest.raises(ValueError, match="allowed: one line"):
        sbatch_options({"comment": "a\nrm b"})


def test_a_time_in_a_file_stays_a_time(tmp_path):
    (tmp_path / "experiment").mkdir()
    text = "# @package _global_\nlauncher:\n  learner:\n    time: 12:00:00\n"
    (tmp_path / "experiment" / "mine.yaml").write_text(text)
    own = ["launcher=slurm", f"hydra.searchpath=[file://{tmp_path}]", "experiment=mine"]
    with initialize_config_module("dd_lightning.conf", version_base="1.3"):
        values = OmegaConf.to_container(compose("config", own), resolve=True)
    assert "#SBATCH --time=12:00:00\n" in scripts_of(tmp_path, values).learner()


@pytest.mark.parametrize(
    ("shown", "fate", "code"),
    [
        ("JobState=RUNNING Requeue=1 Restarts=0 PreemptTime=None", "running", 1),
        ("JobState=RUNNING Requeue=1 Restarts=10 PreemptTime=None", "running", 1),
        ("JobState=RUNNING Requeue=1 Restarts=0 PreemptTime=2026-01-01T10:00:00", "preempted", 0),
        ("JobState=RUNNING Requeue=0 Restarts=0 PreemptTime=2026-01-01T10:00:00", "running", 1),
        ("JobState=COMPLETING Requeue=1 Restarts=1 PreemptTime=None", "requeued", 0),
        ("JobState=COMPLETING Requeue=1 Restarts=0 PreemptTime=2026-01-01T10", "cancelled", 1),
        (None, "unknown", 0),
    ],
)
def test_what_sigterm_means(tmp_path, shown, fate, code):
    answer = "exit 1" if shown is None else f"echo JobId=7 {shown.replace(' ', ' Other=x ')}"
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\n{answer}\n")
    (tmp_path / "scontrol").chmod(0o755)
    done = subprocess.run(["/bin/sh", "-c", FATE], env={"PATH": str(tmp_path)}, capture_output=True)
    assert (done.stdout.decode().strip(), done.returncode) == (fate, code)


def ray_job(folder, code):
    from dd_lightning.launch.clusters.ray_jobs import RayJob

    command = [sys.executable, "-S", "-c", f"print('started'); raise SystemExit({code})"]
    return RayJob(
        "learner 0", command, folder / "log", 1, "", Restarts("auto", 0.0), {}, folder / "ended"
    )


@pytest.mark.parametrize(("code", "starts"), [(0, 1), (2, 1), (130, 1), (1, 5)])
def test_ray_gives_up_on_a_plain_bug(tmp_path, code, starts):
    assert ray_job(tmp_path, code).run() == code
    assert (tmp_path / "log").read_text().count("started") == starts
    assert (tmp_path / "ended").read_text() == str(code)


def test_ray_places_an_evicted_process_anew(tmp_path):
    from dd_lightning.launch.clusters.ray_jobs import ProcessDied

    with pytest.raises(ProcessDied, match="evicted"):
        ray_job(tmp_path, 75).run()
    assert (tmp_path / "ended").read_text() == ""


def test_each_node_of_a_learner_has_all_that_was_asked_for():
    from dd_lightning.launch.clusters.ray_jobs import Nodes
    from dd_lightning.launch.clusters.ray_tasks import ranks_per_node

    options = {"num_gpus": 8, "memory": 2**30, "resources": {"eu": 1}, "accelerator_type": "H100"}
    bundle = {"CPU": 1, "GPU": 8, "memory": 2**30, "eu": 1, "accelerator_type:H100": 0.001}
    assert Nodes(2, 8, options).bundle() == bundle
    assert [ranks_per_node(one, 2) for one in (options, {}, {"num_gpus": 0.5})] == [8, 2, 1]


def test_a_learner_with_gpus_gets_cpus_unless_it_names_some(tmp_path):
    values = resolved("launcher=slurm")
    for more, cpus in [({}, 4), ({"cpus_per_task": 2}, 2), ({"cpus_per_gpu": 8}, None)]:
        values["launcher"]["learner"] = {"gpus_per_node": 2, **more}
        assert scripts_of(tmp_path, values).options("learner").get("cpus_per_task") == cpus


@pytest.mark.parametrize(
    ("step", "fate", "code", "recorded"),
    [
        ("exit 1", "echo requeued", 75, ""),
        ("exit 75", "echo preempted", 75, ""),
        ("exit 1", "echo cancelled; exit 1", 130, "130"),
        ("kill -KILL $PPID", "echo requeued", 75, ""),
        ("kill -KILL $PPID", "echo running; exit 1", 137, "137"),
    ],
)
def test_a_slurm_job_records_its_end_only_if_it_will_not_return(
    tmp_path, step, fate, code, recorded
):
    (tmp_path / "slurm").mkdir()
    commands = {"srun": step, "scontrol": 'echo "$@" > "$0.asked"', f"slurm/{FATE_FILE}": fate}
    for name, text in commands.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    script = scripts_of(tmp_path, resolved("launcher=slurm")).learner()
    own = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_ARRAY_TASK_ID": "0"}
    done = subprocess.run(["bash", "-c", script], env=os.environ | own, timeout=60)
    assert (done.returncode, (tmp_path / "jobs/learner-0").read_text().strip()) == (code, recorded)
    assert (tmp_path / "scontrol.asked").exists() == ("preempted" in fate)
