"""A GPU that torch cannot use fails `doctor`, and a launch warns of it."""

import json
from unittest.mock import Mock

import pytest
import torch

from dd_lightning.commands import doctor, rehearsal
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.host import gpus
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.launch.commands import run
from dd_lightning.launch.jobs import devices
from dd_lightning.launch.jobs.starter import ProcessStarter
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


@pytest.fixture
def machine_with(monkeypatch, tmp_path):
    monkeypatch.setattr(gpus, "ROOT", tmp_path)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv(gpus.GPUS, raising=False)

    def make(*files):
        for name in files:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).touch()

    return make


@pytest.mark.parametrize("files", [["dev/nvidia3"], ["dev/dxg", "usr/lib/wsl/lib/nvidia-smi"]])
def test_doctor_fails_until_the_cpu_is_chosen(files, machine_with, monkeypatch, capsys):
    assert doctor.main([]) == 0
    machine_with(*files)
    assert doctor.main([]) == 1
    assert f"{files[0]}, but torch" in capsys.readouterr().out
    with pytest.raises(ValueError, match="set CUDA_VISIBLE_DEVICES=-1"):
        rehearsal.check_device(rehearsal.Rank())
    monkeypatch.setenv(gpus.GPUS, "-1")
    assert doctor.main([]) == 0 and "CPU" in rehearsal.check_device(rehearsal.Rank())


def test_the_gpus_of_other_jobs_do_not_count(machine_with, monkeypatch):
    machine_with("dev/nvidia0")
    with monkeypatch.context() as patch:
        patch.setattr(gpus.os, "open", Mock(side_effect=PermissionError(gpus.errno.EPERM, "")))
        assert gpus.about_unusable_gpus() == ""


def test_a_launch_warns(machine_with, tmp_path, capsys):
    machine_with("dev/nvidia0")
    devices.main()
    said, printed = [], json.loads(capsys.readouterr().out)
    starter = ProcessStarter(check_settings(resolved()), tmp_path, Interrupt(), said.append)
    starter._start = Mock(return_value=Mock(bytes_moved=lambda: (0, 0), said=printed.get))
    starter._deal_gpus()
    assert said[0].startswith("warning: this machine has")


def test_run_divides_the_cores_among_a_rank_for_each_gpu(machine_with, monkeypatch):
    monkeypatch.setattr(run, "usable_cores", lambda: 64)
    assert "launcher.threads_per_process=32" in run.to_overrides(["train.py"])
    machine_with(*(f"dev/nvidia{index}" for index in range(8)))
    assert "launcher.threads_per_process=8" in run.to_overrides(["train.py"])
