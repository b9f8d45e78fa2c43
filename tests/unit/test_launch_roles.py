"""The command lines of processes that go on with a run."""

from __future__ import annotations

import os
import time
import zipfile

import pytest

from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.launch.jobs.preparation import await_check
from dd_lightning.launch.jobs.starter import ProcessStarter
from dd_lightning.supervision.logs import DataProgress
from dd_lightning.supervision.processes import Child
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """A starter for a run of `overrides`, which returns command lines and starts nothing."""

    def make(*overrides):
        starter = ProcessStarter(check_settings(resolved(*overrides)), tmp_path, interrupt=None)
        monkeypatch.setattr(starter, "_start", lambda name, command, *_, **__: command)
        return starter

    return make


def test_a_new_run_has_neither_resume_nor_cut(commands):
    starter = commands()
    assert not {"--resume", "--cut"} & set(starter.start_syncer())
    assert "--checkpoint" not in starter.start_learner("0")


def test_the_newest_checkpoints_need_no_more_than_resume(commands):
    command = commands("launcher.resume=last").start_syncer(resume=True)
    assert "--resume" in command and "--cut" not in command


def test_a_restarted_syncer_is_given_the_address_that_its_learners_dial(commands):
    starter = commands("launcher.resume=last")
    assert "tcp://127.0.0.1:0" in starter.start_syncer(resume=True)
    starter.address = "tcp://127.0.0.1:21000"
    assert starter.address in starter.start_syncer(resume=True)


@pytest.mark.parametrize("make", ["touch", "mkdir"], ids=["one file", "shards"])
def test_a_cut_is_restored_until_there_is_a_checkpoint_after_it(commands, tmp_path, make):
    syncer, cut = tmp_path / "syncer", tmp_path / "learners" / "0" / "cuts" / "c2.ckpt"
    for folder in (syncer, cut.parent):
        folder.mkdir(parents=True)
    getattr(cut, make)()
    late = syncer / "step-1-40.ckpt"  # of the time between the cut and the interrupt
    zipfile.ZipFile(late, "w").close()
    os.utime(late, (1.0, 1.0))
    starter = commands("launcher.resume=c2")
    for _ in range(2):  # the second: killed before its first checkpoint
        assert starter.start_syncer(resume=True)[-2:] == ["--cut", "c2"]
    assert starter.start_learner("0")[-2:] == ["--checkpoint", str(cut)]
    assert "--checkpoint" not in starter.start_learner("1")  # it was not in the cut
    (cut.parents[1] / "checkpoints").mkdir()
    (cut.parents[1] / "checkpoints" / "last.ckpt").touch()
    assert "--checkpoint" not in starter.start_learner("0")  # it has trained on since
    later = syncer / "step-2-41.ckpt"
    zipfile.ZipFile(later, "w").close()
    os.utime(later, (time.time() + 10.0,) * 2)
    assert "--cut" not in starter.start_syncer(resume=True)


def test_mirror_and_metrics_are_handed_to_the_syncer(commands):
    starter = commands("launcher.mirror=/copies/a", "launcher.metrics=127.0.0.1:9400")
    assert {"--mirror=/copies/a", "--metrics=127.0.0.1:9400"} <= set(starter.start_syncer())


def test_data_is_not_made_a_second_time_beside_the_launcher_s_own_preparation(tmp_path):
    log, said = tmp_path / "prepare.log", []

    def shell(text, **options):
        return Child("prepare", ["/bin/sh", "-c", text], log, os.environ, **options)

    progress = DataProgress(log, said.append)
    early = shell("sleep 0.3; echo 'x INFO data: made'")
    second = "cat; echo 'x INFO data: found'"
    await_check(shell(second, keep_stdin=True), early, progress)
    assert said == ["data: made", "data: found"]
