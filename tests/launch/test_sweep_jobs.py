"""Jobs of a sweep with Aim, with other labels, and under Ctrl-C; a launch's advice."""

from __future__ import annotations

import json
import logging
import shlex
import signal
import sqlite3
from contextlib import closing

import pytest
import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig

from dd_lightning.experiment.running.finish import finish_run
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.task import check_task
from dd_lightning.lab.simulate.data_parallel import DataParallelRun
from dd_lightning.lab.simulate.run import SimulatedRun
from dd_lightning.launch.commands import launch as app
from dd_lightning.launch.last_lines import next_lines
from dd_lightning.launch.sweep.folders import take, take_untrained
from dd_lightning.launch.sweep.jobs import empty_folder
from dd_lightning.launch.sweep.whole import SaysHowToGoOn
from dd_lightning.records.loggers import archive_aim_run, check_loggers, close_logs, follow_tape
from dd_lightning.records.points import RunInfo
from dd_lightning.records.tape import read_evaluations
from dd_lightning.syncer.opening import open_run
from tests.simulated_runs import TINY, Silent, settings_of
from tests.unit.test_launch_sweep import launch, runs  # noqa: F401 (fixtures)

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@pytest.mark.aim
def test_a_job_with_aim_is_named_and_a_new_label_trains_nothing(launch, runs, tmp_path):  # noqa: F811
    launch("experiment=smoke", "logger=aim", "algorithm.outer.lr=choice(0.5)", "seed=2")
    launch("experiment=smoke", "logger=aim", "algorithm.outer.lr=0.5", "seed=2", "study.x_label=a")
    stored = yaml.safe_load((tmp_path / "sweep" / "0" / "config.yaml").read_text())
    assert len(runs.played) == 1 and stored["study"] == {"x_label": "a"}
    assert stored["logger"]["aim"]["name"] == "outer.lr=0.5 seed=2"
    info = RunInfo("", tmp_path, 0.0, stored, check_loggers(stored["logger"])["aim"])
    assert info.hparams["outer_lr"] == 0.5


@pytest.mark.parametrize("subdir", [[], ["hydra.sweep.subdir=${hydra.job.override_dirname}"]])
def test_a_mended_sweep_starts_in_its_own_folders(subdir, launch, runs, tmp_path, monkeypatch):  # noqa: F811
    def launch_with(key):
        (tmp_path / "conf/experiment/mine.yaml").write_text(
            f"# @package _global_\nalgorithm: {{{key}: 6}}"
        )
        launch("experiment=mine", "seed=1,2", *subdir, f"hydra.searchpath=[file://{tmp_path}/conf]")

    def check_and_play(folder, values):
        check_settings(values)
        return runs.play(folder, values)

    monkeypatch.setattr(app, "_play", check_and_play)
    (tmp_path / "conf/experiment").mkdir(parents=True)
    with pytest.raises(SystemExit):
        launch_with("sync_evry")
    refused = sorted(mark.parent.name for mark in tmp_path.glob("sweep/*/job.json"))
    launch_with("sync_every")
    assert [name for name, *_ in runs.played] == refused and len(refused) == 2


def test_a_folder_whose_job_waits_on_a_cluster_is_not_taken(tmp_path):
    assert take(tmp_path, "queued", [])
    (tmp_path / "config.yaml").write_text("launcher: {name: slurm}")
    assert not take_untrained(tmp_path, "another", [])


def test_the_hubs_requests_stay_out_of_the_terminal(launch, caplog):  # noqa: F811
    client = logging.getLogger("httpx2")
    client.setLevel(logging.NOTSET)
    with caplog.at_level(logging.INFO):  # as under Hydra's own logging
        launch("seed=1")
        assert client.isEnabledFor(logging.WARNING) and not client.isEnabledFor(logging.INFO)


@pytest.mark.parametrize(
    ("algorithm", "module"),
    [
        ("short_run", "experiment.running.course"),
        pytest.param("data_parallel", "lab.simulate.data_parallel", marks=pytest.mark.slow),
    ],
)
def test_ctrl_c_during_the_report_ends_the_sweep_and_points_change_nothing(
    algorithm, module, tmp_path, monkeypatch
):
    base = [one for one in TINY if not one.startswith(("algorithm.", "experiment="))]
    base += [f"algorithm={algorithm}", "learners=2", "trainer.max_steps=12"]
    data, plain, dense = tmp_path.parent / "points-data", tmp_path / "plain", tmp_path / "dense"

    def play(folder, *more):
        settings = settings_of(data, *more, base=base)
        kind = DataParallelRun if algorithm == "data_parallel" else SimulatedRun
        task = check_task(settings.values, settings.syncer.num_data_slots)
        return kind(settings, folder, task, Silent(), draw=False).execute()

    def interrupted(*arguments, **options):
        signal.raise_signal(signal.SIGINT)
        finish_run(*arguments, **options)

    play(plain)
    monkeypatch.setattr(f"dd_lightning.{module}.finish_run", interrupted)
    outcome = play(dense, "evaluate.points=3")
    with pytest.raises(KeyboardInterrupt):
        app._conclude(outcome, dense, {})
    assert open_run(dense).status == "finished"
    assert (dense / "summary.json").read_text() == (plain / "summary.json").read_text()
    points = [one for one in read_evaluations(dense) if "run_step" in one]
    assert [one["run_step"] // 4 for one in points] == [1, 2]
    assert points[0]["loss"] > points[1]["loss"] > read_evaluations(dense)[-1]["loss"]


@pytest.mark.aim
def test_an_unfinished_run_is_archived_in_aim(tmp_path):
    loggers = check_loggers({"aim": {"repo": str(tmp_path), "name": "cut short"}})
    close_logs(follow_tape(loggers, "run", tmp_path, {}, 0.0), 60.0)
    archive_aim_run(tmp_path, loggers)
    with closing(sqlite3.connect(tmp_path / ".aim" / "run_metadata.sqlite")) as aim:
        assert list(aim.execute("select name, is_archived from run")) == [("cut short", 1)]


def test_what_several_releases_left_of_a_job_is_kept(tmp_path):
    (tmp_path / "job.json").write_text(json.dumps({"sha256": "", "version": "0.2.0"}))
    (tmp_path / "0.2.0").mkdir()
    for name in ("job-0.2.5.sha256", "tape.jsonl"):
        (tmp_path / name).touch()
    for _ in range(2):
        empty_folder(tmp_path)
    assert (tmp_path / "0.2.5" / "unfinished-tape.jsonl").exists() and (tmp_path / "0.2.0").exists()


def test_the_command_to_continue_survives_the_shell_and_hydra(tmp_path):
    folder = tmp_path / "my $run, 'a'=1"
    (folder / "syncer").mkdir(parents=True)
    for name in ("tape.jsonl", "syncer/step-1-9.ckpt"):
        (folder / name).touch()
    report, resume = map(shlex.split, next_lines(folder, "interrupted", {"mode": "processes"}))
    assert report[-2:] == ["report", str(folder)]
    parsed = OverridesParser.create().parse_overrides(resume[-2:])
    assert [one.value() for one in parsed] == [str(folder), "last"]


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--seed 2", "Type seed=2"),
        ("network=campus", "--config-dir DIR"),
        ("--config-dir . experiment=own", "# @package _global_"),
    ],
)
def test_a_refusal_says_what_to_type(words, advice, runs, tmp_path, monkeypatch, capsys):  # noqa: F811
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "own.yaml").write_text("learners: 2\n")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        app.main(words.split())
    assert ended.value.code == 2 and advice in capsys.readouterr().err


def test_a_search_proposes_the_same_trials_in_the_same_folder(monkeypatch, capsys):
    monkeypatch.setattr("os.environ", {})

    def seed_in(folder, seed=None, storage=None):
        sweeper = {"sampler": {"seed": seed}, "storage": storage, "direction": "minimize"}
        hydra = {"sweeper": sweeper, "sweep": {"dir": folder}, "overrides": {"task": []}}
        SaysHowToGoOn().on_multirun_start(
            config := DictConfig({"hydra": hydra, "objective": "accuracy"})
        )
        return config.hydra.sweeper.sampler.seed

    assert seed_in("a") == seed_in("./a/") != seed_in("b")
    assert seed_in("a", seed=0) == 0 and seed_in("a", storage="sqlite:///a") is None
    assert "looks for the lowest accuracy" in capsys.readouterr().err
