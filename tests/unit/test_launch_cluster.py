"""The launcher beside a run on a cluster: it watches, and asks before it ends anything."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from dd_lightning.experiment.running.view import View
from dd_lightning.launch.clusters import cluster
from dd_lightning.launch.clusters.cluster import watch_run
from dd_lightning.launch.clusters.engine import NoAnswer
from dd_lightning.launch.commands import launch

pytestmark = pytest.mark.unit


class Engine:
    """Has a syncer's job, for so many questions."""

    def __init__(self, folder, questions: int, interrupts: bool = False) -> None:
        self.folder, self.left, self.interrupts = folder, questions, interrupts
        self.cancelled = False

    def states(self):
        if self.interrupts:
            self.interrupts = False
            os.kill(os.getpid(), signal.SIGINT)
        self.left -= 1
        return {} if self.left < 0 or self.cancelled else {"syncer": "running"}

    def cancel(self):
        self.cancelled = True

    def log(self, role):
        return self.folder / f"{role}.log"


@pytest.mark.parametrize("ends", [True, False])
def test_ctrl_c_asks_whether_the_run_is_to_end(tmp_path, ends, monkeypatch):
    monkeypatch.setattr(cluster, "_wants_to_end", lambda: ends)
    engine = Engine(tmp_path, 100, interrupts=True)
    outcome = watch_run(engine, tmp_path, View(tmp_path))
    assert (outcome.status, engine.cancelled) == (
        ("interrupted", True) if ends else ("running", False)
    )


def test_a_run_whose_job_ends_without_a_summary_has_failed(tmp_path):
    outcome = watch_run(Engine(tmp_path, 0), tmp_path, View(tmp_path))
    assert outcome.status == "failed" and "syncer.log" in outcome.problems[0]


def test_the_reason_of_a_learner_s_failure_comes_first(tmp_path):
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs" / "learner-0").write_text("1\n")
    (tmp_path / "learner 0.log").write_text("KeyError: 'x'\n10:00:00 ended with 1 on n1\n")
    (problem,) = watch_run(Engine(tmp_path, 0), tmp_path, View(tmp_path)).problems
    assert problem.startswith("learner 0 has failed with exit code 1: KeyError: 'x' (")


def test_who_does_not_wait_leaves_the_run_as_it_is(tmp_path):
    engine = Engine(tmp_path, 100)
    assert watch_run(engine, tmp_path, View(tmp_path), wait=False).status == "running"
    assert not engine.cancelled


class Scripted:
    """Gives these answers, and then the last one for ever; None: no answer."""

    def __init__(self, *answers) -> None:
        self.answers, self.asked = list(answers), 0

    def states(self):
        answer = self.answers[min(self.asked, len(self.answers) - 1)]
        self.asked += 1
        if answer is None:
            raise NoAnswer("Slurm does not answer")
        return answer


def follow(engine, folder, seconds):
    """When the run was known to be over (None: never), and what was said."""
    now, said = 0, []
    jobs = cluster.ClusterWatch(engine, folder, said.append, clock=lambda: now)
    while now < seconds and not jobs.is_over():
        now += 1
    return (now if now < seconds else None), said


def test_no_answer_does_not_end_a_run(tmp_path):
    engine = Scripted(None, None, {"syncer": "running"}, None, {})
    over_s, said = follow(engine, tmp_path, 1000)
    assert over_s is not None and engine.asked == 5
    assert [line.partition(";")[0] for line in said] == [
        "Slurm does not answer",
        "syncer: running",
        "Slurm does not answer",
        "syncer: ended",
    ]


def test_the_controller_is_asked_once_a_minute(tmp_path):
    engine = Scripted({"syncer": "running"})
    assert follow(engine, tmp_path, 3600)[0] is None
    assert 60 <= engine.asked <= 66


def test_a_sweep_removes_and_submits_nothing_while_slurm_is_silent(tmp_path, monkeypatch, capsys):
    def command(name, text):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.chdir(tmp_path)
    command("sbatch", "echo 7 | tee -a submitted")
    command("squeue", "")
    (tmp_path / "train.py").touch()
    words = ["-m", "task=script", "task.script=train.py", "launcher=slurm", "launcher.wait=false"]
    words += ["hydra.sweep.dir=sweep"]
    launch.main(words)
    run = tmp_path / "sweep" / "0"
    (run / "syncer").mkdir()
    (run / "syncer" / "step-1-900.ckpt").write_text("days of work")
    (run / "tape.jsonl").touch()
    key = (run / "keys" / "syncer.key").read_bytes()

    command("squeue", "echo 'Socket timed out' >&2; exit 1")
    with pytest.raises(SystemExit) as end:
        launch.main(words)
    assert end.value.code == 1 and "Socket timed out" in capsys.readouterr().err
    assert (run / "syncer" / "step-1-900.ckpt").read_text() == "days of work"
    assert (run / "keys" / "syncer.key").read_bytes() == key
    assert (tmp_path / "submitted").read_text().split() == ["7", "7"]  # of the first command


def test_a_resume_writes_the_batch_scripts_anew(tmp_path, monkeypatch):
    """Stored scripts name the modules of the release that wrote them."""
    for name, text in {"sbatch": "echo 7", "squeue": "", "train.py": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.chdir(tmp_path)
    words = ["hydra.run.dir=run", "launcher=slurm", "launcher.wait=false"]
    launch.main([*words, "task=script", "task.script=train.py"])
    scripts = {file: file.read_text() for file in (tmp_path / "run" / "slurm").glob("*.sh")}
    for file in scripts:
        file.write_text("python -m dd_lightning.elsewhere")
    (tmp_path / "run" / "tape.jsonl").touch()
    launch.main([*words, "launcher.resume=last"])
    assert len(scripts) == 3 and {file: file.read_text() for file in scripts} == scripts
