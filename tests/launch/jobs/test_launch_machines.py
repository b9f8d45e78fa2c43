"""Who gets which GPU and which files, and what is asked of a machine that does not train."""

from __future__ import annotations

import fcntl
import os
from types import SimpleNamespace

import pytest
import torch

from dd_lightning.experiment.settings.learner import data_share
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.learner import train
from dd_lightning.experiment.training.task import check_task
from dd_lightning.experiment.training.validation import validation_trainer
from dd_lightning.host.disks import is_on_network_disk
from dd_lightning.launch.jobs.devices import deal_gpus
from dd_lightning.launch.sweep import folders
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("overrides", "gpus", "shares"),
    [
        ([], "0123", "0 1 2 3 3"),
        (["learners=2"], "0123", "0 1 3"),
        (["learners=3"], "57", "5 7 5 7"),
        (["learner=ddp"], "01234567", "01 23 45 67 7"),
        (["learner=ddp", "learners=2"], "012", "01 20 2"),
        (["learners=2", "learner.overrides={0: {trainer: {accelerator: cpu}}}"], "01", "- 0 1"),
        (["learners=2", "trainer.accelerator=cpu"], "01", "- - -"),
        (["learners=1", "evaluate.accelerator=cpu"], "0", "0 -"),
        ([], "", ""),
    ],
)
def test_each_rank_has_a_gpu_and_the_evaluator_the_last(overrides, gpus, shares):
    dealt = deal_gpus(check_settings(resolved(*overrides)), list(gpus))
    assert " ".join("".join(own) or "-" for own in dealt.values()) == shares


def test_on_a_cluster_the_evaluator_takes_only_a_gpu_that_its_job_has_booked(monkeypatch):
    settings = check_settings(resolved("launcher=slurm"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert deal_gpus(settings, ["0", "1"]) == {"evaluator": []}
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert deal_gpus(settings, ["1"]) == {"evaluator": ["1"]}


def test_a_login_node_and_the_syncer_s_machine_need_no_gpu():
    overrides = ["launcher=slurm", "learner=ddp", "trainer.accelerator=gpu"]
    settings = check_settings(resolved(*overrides, "trainer.precision=transformer-engine"))
    check_task(settings.values, settings.syncer.num_data_slots)
    values = settings.values | {"evaluate": {"accelerator": "cpu"}}
    assert validation_trainer(values).strategy.root_device.type == "cpu"


def test_a_simulation_is_the_same_on_a_machine_with_gpus():
    assert check_settings(resolved()).values["trainer"]["accelerator"] == "auto"
    assert check_settings(resolved("mode=simulate")).values["trainer"]["accelerator"] == "cpu"


def test_a_region_s_own_files_are_read_whole():
    eu = "{task: {data: {source: folder, path: eu}}}"
    other = "{task: {data: {batch_size: 2}}}"
    values = resolved("learners=5", f"learner.overrides={{0: {other}, 1: {eu}, 3: {eu}}}")
    shares = [data_share(values, str(one), one, 5) for one in range(5)]
    assert shares == [(0, 3), (0, 2), (1, 3), (1, 2), (2, 3)]
    assert data_share(resolved(), "2", 2, 4) == (2, 4)


def test_a_sweep_locks_as_nfs_demands(tmp_path, monkeypatch):
    modes = []
    mode_of = fcntl.fcntl
    monkeypatch.setattr(fcntl, "flock", lambda file, _: modes.append(mode_of(file, fcntl.F_GETFL)))
    with folders.own_folder(tmp_path, {"seed": 1}, []):
        assert {mode & os.O_ACCMODE for mode in modes} == {os.O_WRONLY, os.O_RDWR}


def test_a_network_disk_is_known_by_its_innermost_mount(tmp_path, monkeypatch):
    types = {"/": "ext4", "/my home": "nfs4", "/my home/own": "xfs"}
    mounts = [SimpleNamespace(mountpoint=point, fstype=kind) for point, kind in types.items()]
    monkeypatch.setattr("psutil.disk_partitions", lambda all: mounts)
    folders = ("/srv", "/my home/me", "/my home/own/me", "/my homes")
    found = [is_on_network_disk(tmp_path / one) for one in folders]
    assert found == [False, True, False, False]


@pytest.mark.aim
def test_aim_s_repository_is_not_put_on_a_cluster_s_disk_by_default():
    with pytest.warns(UserWarning, match="Aim is left out.*logger.aim.repo"):
        assert check_settings(resolved("launcher=slurm", "logger=aim")).loggers == {}
    given = resolved("launcher=slurm", "logger=aim", "logger.aim.repo=/scratch/aim")
    assert list(check_settings(given).loggers) == ["aim"]


def test_a_seed_fixes_the_first_weights_whichever_learner_has_them(tmp_path, monkeypatch):
    class Built(Exception):
        pass

    def build(values):
        raise Built(torch.rand(1).item())

    def drawn(learner, seed):
        with pytest.raises(Built) as built:
            train(values | {"seed": seed}, learner, tmp_path, "tcp://127.0.0.1:1")
        return built.value.args

    values = resolved()
    monkeypatch.setattr(os, "environ", dict(os.environ))  # seeding sets variables
    monkeypatch.setattr("dd_lightning.experiment.training.learner.build_module", build)
    assert drawn("0", 1) == drawn("1", 1) == drawn("berlin", 1) != drawn("0", 2)
