"""What the terminal shows of a run: warnings, reasons of failures, progress of data, the result."""

from __future__ import annotations

import json
import shlex
import sys

import pytest

from dd_lightning.experiment.running.view import View
from dd_lightning.launch.commands import launch, run
from dd_lightning.launch.last_lines import result_lines
from dd_lightning.records.tape import TAPE, TapeWriter
from dd_lightning.supervision.logs import DataProgress, failure_reason
from dd_lightning.supervision.processes import Child, ChildFailed

pytestmark = pytest.mark.unit
TRACEBACK = """\
Epoch 0:  3%\rTraceback (most recent call last):
  File "train.py", line 3, in <module>
    fit()
RuntimeError: CUDA error: out of memory
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
"""
OF_TORCHRUN = """\
Traceback (most recent call last):
  File "run.py", line 1, in <module>
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
============
"""


def test_each_warning_of_the_syncer_is_shown_once_also_the_last_one(tmp_path, capsys):
    (tmp_path / "syncer").mkdir()
    with View(tmp_path) as view:
        tape = TapeWriter(tmp_path / TAPE)
        tape.write("warning", 1.0, text="frozen values differ")
        tape.close()
        status = {"t_s": 1.0, "warnings": ["frozen values differ"]}
        (tmp_path / "syncer" / "status.json").write_text(json.dumps(status))
        view.refresh()
        tape = TapeWriter(tmp_path / TAPE)
        tape.write("warning", 2.0, text="after the last status")
        tape.close()
    shown = [line for line in capsys.readouterr().out.splitlines() if "warning" in line]
    assert shown == ["warning: frozen values differ", "warning: after the last status"]


def test_a_warning_that_the_status_keeps_up_to_date_is_not_shown_again(tmp_path, capsys):
    (tmp_path / "syncer").mkdir()
    with View(tmp_path) as view:
        view.every_s = 0.0
        for text in ("learner a is lost", "learner a is starting"):
            status = {"t_s": 1.0, "warnings": [text]}
            (tmp_path / "syncer" / "status.json").write_text(json.dumps(status))
            view.refresh()
    shown = [line for line in capsys.readouterr().out.splitlines() if "warning" in line]
    assert shown == ["warning: learner a is lost"]


@pytest.mark.parametrize(
    ("log", "reason"),
    [
        (TRACEBACK, "RuntimeError: CUDA error: out of memory"),
        (TRACEBACK + OF_TORCHRUN, "RuntimeError: CUDA error: out of memory"),
        (
            "[rank1]: Traceback (most recent call last):\n[rank1]:   x\n[rank1]: KeyError: 1\nb\n",
            "KeyError: 1",
        ),
        (
            "no syncer at a:1\nsrun: error: n1: task 0\n12:00:01 ended with 1 on n1\n",
            "no syncer at a:1",
        ),
        ("", ""),
    ],
)
def test_the_reason_of_a_failure_is_one_line(tmp_path, log, reason):
    (tmp_path / "log").write_text(log)
    assert failure_reason(tmp_path / "log") == reason


def test_the_reason_stands_on_top_and_is_that_of_this_start(tmp_path):
    (tmp_path / "log").write_text(TRACEBACK)
    child = Child("learner 0", ["/bin/sh", "-c", "echo no data; exit 3"], tmp_path / "log", {})
    child.wait()
    assert str(ChildFailed(child)).startswith("learner 0 ended with exit code 3: no data; end of")


def test_preparation_shows_its_progress_and_that_it_lasts(tmp_path):
    log, said, now = tmp_path / "prepare.log", [], 0.0
    log.write_text("2026-01-01 10:00:00,000 INFO data: of an earlier start\n")
    progress = DataProgress(log, said.append, clock=lambda: now)
    for now, text in [  # noqa: B007
        (1.0, "x INFO something else\nx INFO data: 1 of"),
        (2.0, " 9 files\n"),
        (20.0, ""),
        (700.0, ""),
    ]:
        with open(log, "a") as file:
            file.write(text)
        progress.show()
    assert said == ["data: 1 of 9 files", f"data: still being prepared after 700 s ({log})"]


def test_the_last_lines(tmp_path):
    folder = tmp_path / "my $run"
    (folder / "syncer").mkdir(parents=True)
    (folder / "syncer" / "step-1-9.ckpt").touch()
    summary = {
        "status": "finished",
        "task": "causal_lm",
        "data": {"lines": ["data: read 3 files"]},
        "per_learner": {"0": {"tokens_merged": 9000, "tokens": 10000}},
        "loss": {"initial": 5.5, "validation": 2.034},
    }
    (folder / "summary.json").write_text(json.dumps(summary))
    *lines, command = result_lines(folder)
    assert lines == [
        "data: read 3 files",
        "tokens merged: 9,000 of 10,000 trained on",
        "final validation loss: 2.0340 (at the start 5.5000)",
    ]
    assert shlex.split(command)[2:] == ["dd-lightning", "export", str(folder), "--format", "hf"]


def test_the_advised_export_of_a_script_needs_no_missing_package(tmp_path, monkeypatch):
    (tmp_path / "syncer").mkdir()
    (tmp_path / "syncer" / "step-1-9.ckpt").touch()
    (tmp_path / "summary.json").write_text('{"task": "script"}')
    assert result_lines(tmp_path)[-1].endswith("--format safetensors")
    monkeypatch.setitem(sys.modules, "safetensors", None)
    assert result_lines(tmp_path)[-1].endswith("--format state_dict")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["task.data.path=a-{00..09}.tar"], """twice: 'task.data.path="a-{00..09}.tar"'"""),
        (["task.data.path=a-0.tar", "task.data.path=a-1.tar"], "expanded a brace list"),
        (["hydra.run.dir=s3://bucket/run"], "launcher.mirror=URL"),
        (["-m", "hydra.sweep.dir='memory://runs'"], "launcher.mirror=URL"),
        (["--config-dir", "own", "network=tab"], "tab.yaml, line 2: a tab"),
    ],
)
def test_a_mistake_in_typing_is_one_line_and_makes_no_folder(
    words, said, tmp_path, monkeypatch, capsys
):
    (tmp_path / "own" / "network").mkdir(parents=True)
    (tmp_path / "own" / "network" / "tab.yaml").write_text("regions:\n\t- a\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [])
    with pytest.raises(SystemExit) as end:
        launch.main(words)
    errors = capsys.readouterr().err
    assert end.value.code == 2 and said in errors and errors.count("\n") == 1
    assert [path.name for path in tmp_path.iterdir()] == ["own"]


def test_a_url_is_no_folder_of_a_script_s_run():
    with pytest.raises(ValueError, match="--folder is 's3://bucket/run'"):
        run.to_overrides(["--folder", "s3://bucket/run", "train.py"])


@pytest.mark.parametrize(
    ("status", "said"), [("finished", "finished, but with a problem"), ("failed", "failed")]
)
def test_the_last_line_agrees_with_the_status(tmp_path, status, said):
    with pytest.raises(launch.RunFailed) as raised:
        launch._conclude(launch.Outcome(status, ["learner 1 died"]), tmp_path, {})
    assert str(raised.value) == f"the run in {tmp_path} {said}: learner 1 died"


def test_the_live_curve_begins_with_the_first_weights_however_late_they_were_scored(
    tmp_path, capsys
):
    (tmp_path / "syncer").mkdir()
    rows = [
        {"file": "f", "loss": 1.0, "metrics": {"accuracy": accuracy}, "initial": accuracy == 0.1}
        for accuracy in (0.5, 0.1, 0.9)
    ]
    with View(tmp_path) as view:
        (tmp_path / "evaluations.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        (tmp_path / "syncer" / "status.json").write_text(json.dumps({"t_s": 1.0}))
        view.refresh()
    assert "(at first 10.0%)" in capsys.readouterr().out
