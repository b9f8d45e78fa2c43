"""The local launcher, Slurm's script, Ray's job and a site restart a learner by one policy."""

import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.clusters.engine import RunProcesses
from dd_lightning.launch.clusters.slurm_scripts import FATE_FILE, BatchScripts
from dd_lightning.launch.sites import site_learner
from dd_lightning.launch.sites.local_site import LocalSite
from dd_lightning.launch.sites.syncer_file import SyncerJob
from dd_lightning.supervision.logs import failure_reason
from dd_lightning.supervision.restarts import GIVE_UP, MOST_FAILED_STARTS, RESTART, Restarts
from dd_lightning.supervision.supervisor import Supervisor
from dd_lightning.transport.addresses import free_pair
from tests.unit.test_launch_settings import resolved
from tests.unit.test_launch_supervision_rules import Jobs

pytestmark = pytest.mark.unit


def starts_here(settings, code, folder):
    jobs, starts = Jobs("learner 0", max_restarts=settings.max_restarts, restart_after_s=0.0), 1
    while jobs.ends("learner 0", code).what == RESTART and jobs.running_at(0.0):
        starts += 1
    return starts


def starts_on_slurm(settings, code, folder):
    (folder / "srun").write_text(f"#!/bin/sh\necho 'the cause'; exit {code}\n")
    (folder / "srun").chmod(0o755)
    (folder / FATE_FILE).write_text("echo running")
    scripts = BatchScripts(settings, RunProcesses(folder, (), ["true"]), folder, {"learner": "l"})
    own = {"PATH": f"{folder}:{os.environ['PATH']}", "SLURM_ARRAY_TASK_ID": "0"}
    with open(folder / "slurm.log", "w") as log:
        command = ["bash", "-c", scripts.learner()]
        done = subprocess.run(command, env=os.environ | own, stdout=log, stderr=log, timeout=120)
    assert (done.returncode, failure_reason(folder / "slurm.log")) == (code, "the cause")
    return (folder / "slurm.log").read_text().count("the cause")


def starts_on_ray(settings, code, folder):
    from dd_lightning.launch.clusters.ray_jobs import RayJob

    restarts = Restarts(settings.launcher.max_restarts, 0.0)
    RayJob("learner 0", crashing(code), folder / "ray.log", 1, "", restarts).run()
    return (folder / "ray.log").read_text().count("started")


def starts_at_a_site(settings, code, folder):
    file = SimpleNamespace(name="a", stem="a")
    site = LocalSite(file, folder, Interrupt())
    updates = Mock(experiment=settings.experiment, must_restart=False)
    with patch.object(site_learner, "learner_command", return_value=(crashing(code), {})):
        site_learner.SiteLearner(site, Mock(), updates).run(once=False)
    return (site.learner_folder / "learner.log").read_text().count("started")


def starts_as_a_further_syncer(settings, code, folder):
    restarts = Restarts(settings.launcher.max_restarts, 0.0)
    job = SyncerJob("syncer 1", crashing(code), folder / "syncer.log", restarts, Interrupt())
    assert Supervisor().supervise(job).code == code
    return (folder / "syncer.log").read_text().count("started")


def crashing(code):
    return ["sh", "-c", f"echo started; exit {code}"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("exit 0", ExitCode.FINISHED),
        ("exit 2", ExitCode.WRONG_SETTING),
        ("kill -TERM $PPID; exec sleep 60", ExitCode.MOVED),
    ],
    ids=["finished", "refused", "evicted"],
)
def test_the_ranks_of_a_ray_node_keep_their_exit_code(script, code):
    from dd_lightning.launch.clusters.ray_jobs import TORCHRUN

    alone = ("--master-addr=127.0.0.1", f"--master-port={free_pair('127.0.0.1')}", "--no-python")
    command = [sys.executable, *TORCHRUN, *alone, "sh", "-c", script]
    assert subprocess.run(command, capture_output=True, timeout=120).returncode == code


@pytest.mark.parametrize(
    ("most", "code", "starts"), [(0, 1, 1), (2, 1, 3), ("auto", 1, 5), (2, 2, 1)]
)
def test_all_launchers_start_a_learner_equally_often(most, code, starts, tmp_path):
    words = ("launcher=slurm", f"launcher.max_restarts={most}", "launcher.restart_after_s=0")
    settings = check_settings(resolved(*words))
    elsewhere = (starts_on_slurm, starts_on_ray, starts_at_a_site, starts_as_a_further_syncer)
    for count in (starts_here, *elsewhere):
        assert count(settings, code, tmp_path) == starts, count.__name__


def test_a_month_of_rare_crashes_is_no_loop():
    restarts = Restarts("auto", 1.0)
    assert {restarts.after_seconds(1, 3600)[::3] for _ in range(720)} == {(RESTART, 1.0)}


def test_evictions_use_up_no_restarts():
    restarts = Restarts(1, 1.0)
    decided = [restarts.after(code, had_started=True).what for code in (75, 75, 1, 75, 1)]
    assert decided == [RESTART] * 4 + [GIVE_UP]


def test_failed_starts_end_also_where_their_exit_codes_differ():
    restarts = Restarts("auto", 1.0)
    decided = [restarts.after_seconds((1, -9)[n % 2], 5).what for n in range(MOST_FAILED_STARTS)]
    assert decided.index(GIVE_UP) == MOST_FAILED_STARTS - 1
