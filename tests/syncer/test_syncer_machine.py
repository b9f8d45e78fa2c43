"""The syncer's threads follow its cores, and its job asks for what the model needs."""

import os
from unittest.mock import Mock

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host.cores import GRANTS, usable_cores
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.clusters.syncer_job import about_syncer_job, syncer_options
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.syncer import command
from dd_lightning.syncer.settings import parse
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit
VERSION_1 = {"cpu/cpu.cfs_quota_us": "300000\n", "cpu/cpu.cfs_period_us": "100000\n"}


@pytest.fixture(autouse=True)
def sixteen_cores(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)), raising=False)
    monkeypatch.setattr(command, "usable_cores", lambda: usable_cores(tmp_path))
    for name in GRANTS:
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("own", "files", "cores"),
    [
        ("0::/", {"cpu.max": "max 100000\n"}, 16),
        ("0::/", {"cpu.max": "50000 100000\n"}, 1),
        ("0::/job/step", {"job/cpu.max": "850000 100000", "job/step/cpu.max": "max 100000"}, 8),
        ("5:cpuset:/\n4:cpu,cpuacct:/docker/1f\n0::/", VERSION_1, 3),
        ("4:cpu:/", VERSION_1 | {"cpu/cpu.cfs_quota_us": "-1\n"}, 16),
    ],
)
def test_a_cgroup_limits_the_cores(own, files, cores, tmp_path):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": own}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == cores


@pytest.mark.parametrize("name", GRANTS)
def test_a_grant_limits_the_cores(name, monkeypatch, tmp_path):
    for granted, cores in (("6", 6), ("64", 16)):
        monkeypatch.setenv(name, granted)
        assert usable_cores(tmp_path) == cores
    monkeypatch.setenv(name, "500m")
    with pytest.raises(SettingError, match=f"{name} is '500m'; allowed"):
        usable_cores(tmp_path)


def threads_of(words):
    return command._on_this_machine(parse(words)).config.threads  # nothing listens


@pytest.mark.parametrize(
    ("words", "threads"),
    [
        ("learners=4 --listen tcp://0.0.0.0:0 insecure=true", 16),
        ("learners=4", 12),
        ("learners=4 --shard 0/2", 6),
        ("learners=40", 1),
        ("learners=4 reserved_cores=0", 16),
        ("merge_threads=3", 3),
    ],
)
def test_a_syncer_leaves_the_cores_of_learners_beside_it(words, threads, tmp_path):
    assert threads_of(["--run-dir", str(tmp_path), *words.split()]) == threads


@pytest.mark.parametrize(("gpus", "threads"), [("", 2), ("0,1", 8)])
def test_a_launcher_tells_how_many_its_learners_need(gpus, threads, monkeypatch, tmp_path):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", gpus)
    settings = check_settings(resolved("learners=2", "launcher.threads_per_process=7"))
    write_configs(settings, tmp_path)
    starter = ProcessStarter(settings, tmp_path, Interrupt())
    starter._start = Mock()
    starter.start_syncer()
    words = starter._start.call_args.args[1]
    assert threads_of(words[words.index("syncer") + 1 :]) == threads


def test_a_job_asks_for_what_the_model_needs_unless_the_user_says():
    values = resolved("launcher=slurm")

    def asked(**launcher):
        return syncer_options(check_settings(values | {"launcher": values["launcher"] | launcher}))

    assert asked() == asked(parameters=1e6) == {"cpus_per_task": 2}
    assert "launcher.parameters=" in about_syncer_job(check_settings(values))
    # The README's 20 GB for the syncer and 12 GB for the evaluator are 30 GiB.
    assert asked(parameters=1e9) == {"cpus_per_task": 4, "mem": "30G"}
    for own in ({"cpus_per_task": 6, "mem": "9G"}, {"mem_per_cpu": "4G"}, {"mem": None}):
        assert asked(parameters=1e9, syncer=own) == own
    values = resolved("launcher=ray", "merge_threads=3")
    assert asked(parameters=1e9) == {"num_cpus": 4, "memory": pytest.approx(20e9 + 12e9, rel=0.02)}
