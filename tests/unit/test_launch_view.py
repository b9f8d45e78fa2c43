"""Plain lines and the table show the syncer's status with the evaluator's newest loss."""

from __future__ import annotations

import io
import json
import logging
import os
import subprocess
import sys

import pytest
from rich.console import Console

from dd_lightning.experiment.running.view import TableView, View, open_view
from dd_lightning.launch.last_lines import next_lines
from dd_lightning.records.tape import TAPE, TapeWriter
from dd_lightning.syncer.status import StatusReport
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
STATUS = {
    "t_s": 12.0,
    "state": "running",
    "learners": {"0": {"state": "training", "step": 7}},
    "notes": ["chosen"],
    "checkpoints": [{"file": "a", "step": 5}],
}


def write(folder, status=STATUS):
    (folder / "syncer").mkdir(parents=True, exist_ok=True)
    (folder / "syncer" / "status.json").write_text(json.dumps(status))


@pytest.fixture
def folder(tmp_path):
    row = {"file": "a", "loss": 3.25, "metrics": {"accuracy": 0.5}}
    (tmp_path / "evaluations.jsonl").write_text(json.dumps(row) + "\n")
    return tmp_path


def test_plain_lines(folder, capsys):
    with View(folder) as view:
        write(folder)
        view.say("a message")
        view.refresh()
        view.refresh()  # too early for another line
    message, note, line, metric = capsys.readouterr().out.splitlines()
    assert (message, note) == ("a message", "chosen")
    assert "1 training | val loss 3.2500 at step 5" in line and metric == "accuracy 50.0%"


def test_the_table(folder):
    out = io.StringIO()
    with TableView(folder, Console(file=out, force_terminal=True, width=100)) as view:
        write(folder)
        view.say("[not markup]")
        view.refresh()
    assert "training" in out.getvalue() and "[not markup]" in out.getvalue()
    assert "validation loss 3.2500 at step 5" in out.getvalue() and "50.0%" in out.getvalue()


def test_a_resume_shows_nothing_of_the_launch_before(folder, capsys):
    for own in (folder, folder / "shard-1-of-2"):
        write(own, STATUS | {"warnings": ["old"]})
    with View(folder) as view:
        view.refresh()
    assert capsys.readouterr().out == ""


def test_the_table_has_the_state_of_every_syncer(folder, monkeypatch):
    core = ScriptedCore(1).started("0")
    status = StatusReport(core.core.status, lambda _: (0, 0), lambda: (0, 0), 0.0).status(core.now)
    states = ("ready", "away", "loading")
    syncers = [{"state": state, "address": "", "fragments": 4, "merges": 9} for state in states]
    out = io.StringIO()
    with TableView(folder, Console(file=out, width=100)) as view:
        write(folder, status | {"syncers": syncers})
        view.refresh()
    rows = [line.split()[:2] for line in out.getvalue().splitlines()]
    assert all([str(index), state] in rows for index, state in enumerate(states))


def test_what_holds_for_sixteen_learners_is_said_once(tmp_path, capsys):
    texts = [f"learner {n} takes {n + 1}.5 s, " + "which is long, " * 4 for n in range(16)]
    with View(tmp_path) as view:
        view.every_s = 0.0
        for count in range(1, 17):
            tape = TapeWriter(tmp_path / TAPE)
            tape.write("warning", float(count), text=texts[count - 1])
            tape.close()
            write(tmp_path, STATUS | {"warnings": texts[:count]})
            os.utime(tmp_path / "syncer" / "status.json", ns=(count, count))
            view.refresh()
    first, others = (line for line in capsys.readouterr().out.splitlines() if "takes" in line)
    assert first == f"warning: {texts[0]}"
    assert others.startswith("likewise 1, ") and "and 11 more" in others and len(others) <= 100


@pytest.mark.parametrize("width", [80, 200])
def test_a_terminal_folds_a_long_warning_once(tmp_path, width):
    out = io.StringIO()
    with TableView(tmp_path, Console(file=out, width=width)):
        write(tmp_path, STATUS | {"warnings": ["dd-lightning " * 20]})
    lines = [line for line in out.getvalue().splitlines() if "dd-" in line]
    assert max(map(len, lines)) <= min(width, 100) and "".join(lines).count("dd-lightning") == 20
    assert all(line.startswith("  dd-") for line in lines[1:])


def test_nothing_is_shown_before_there_is_a_status(tmp_path, capsys):
    with open_view(tmp_path) as view:  # pytest's stdout is no terminal
        view.refresh()
    assert capsys.readouterr().out == ""


def test_a_warning_of_the_log_is_said_once(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler(sys.stdout)])
    log = logging.getLogger("dd_lightning.learner")
    with View(tmp_path):
        for _ in range(3):
            log.warning("slow")
    log.warning("afterwards")
    assert capsys.readouterr().out == "warning: slow\nafterwards\n"


def test_the_command_to_continue_works_from_any_folder(tmp_path, monkeypatch):
    project, run = tmp_path / "my project", tmp_path / "run"
    for folder in (project, run / "syncer"):
        folder.mkdir(parents=True)
    (run / "tape.jsonl").touch()
    (run / "syncer" / "step-1-1.ckpt").touch()
    monkeypatch.chdir(project)
    command = next_lines(run, "interrupted", {})[-1].removeprefix("to continue: ")
    shell = ["bash", "-c", f"dd-lightning() {{ pwd; }}; {command}"]
    assert subprocess.check_output(shell, cwd=tmp_path, text=True) == f"{project}\n"
