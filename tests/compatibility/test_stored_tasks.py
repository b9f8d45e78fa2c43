"""A stored run of every built-in task is exported as it was, reported and resumed."""

import json
import os
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from dd_lightning.cli import main
from tests.compatibility.test_stored_runs import (
    FOLDER,
    NEWEST,
    WAIT_S,
    assert_went_on,
    unpack,
    within,
)
from tests.compatibility.tiny_tasks import LIBRARY_FORMATS, TASKS
from tests.pages import ROOT
from tests.warm_launcher import launch

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(400)]
ARCHIVES = [
    pytest.param(file, id=file.name, marks=[pytest.mark.slow] * (not file.name.startswith(NEWEST)))
    for file in sorted(FOLDER.glob("*.task-*.tar.xz"))
]


@pytest.fixture(params=ARCHIVES)
def task(request, tmp_path, monkeypatch):
    """The task's name. The current folder has its files, its run and that run's exports."""
    unpack(request.param, tmp_path)
    (folder,) = tmp_path.glob("task-*")
    monkeypatch.chdir(folder)
    monkeypatch.delenv("DD_DATA", raising=False)
    return folder.name.removeprefix("task-")


def test_the_recorder_knows_every_built_in_task():
    assert {file.stem for file in ROOT.glob("conf/task/*.yaml")} == {*TASKS, "script"}


def test_the_export_has_the_same_weights_and_settings(task):
    assert main(["export", "run", "--out", "now.ckpt"]) == 0
    then, now = (torch.load(name, weights_only=True) for name in ("exported.ckpt", "now.ckpt"))
    torch.testing.assert_close(now["state_dict"], then["state_dict"], rtol=0, atol=0)
    assert within(then["hyper_parameters"], now["hyper_parameters"])
    if task in LIBRARY_FORMATS:
        assert main(["export", "run", "--format", LIBRARY_FORMATS[task], "--out", "now"]) == 0
        assert set(os.listdir("exported")) <= set(os.listdir("now"))
        (file,) = Path("exported").glob("*.safetensors")
        torch.testing.assert_close(load_file(f"now/{file.name}"), load_file(file), rtol=0, atol=0)


def test_the_report_has_the_same_summary(task):
    summary = Path("run/summary.json")
    then = json.loads(summary.read_text())
    summary.unlink()
    assert main(["report", "run"]) == 0 and Path("run/report.html").is_file()
    now = json.loads(summary.read_text())
    assert [key for key in then if not within({key: then[key]}, now)] == []


@pytest.mark.slow
def test_the_run_is_resumed_for_more_steps(task, tmp_path):
    words = ["hydra.run.dir=run", "launcher.resume=last", "trainer.max_steps=48"]
    log = tmp_path / "printed"
    assert launch(words, log, dict(os.environ), WAIT_S) == 0, log.read_text()
    assert_went_on("run", {"0", "1"})
