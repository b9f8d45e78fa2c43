"""A sweep's jobs are known by their configuration: skipped, redone, each in a folder of its own."""

from __future__ import annotations

import fcntl
import json

import pytest
import yaml
from hydra.core.global_hydra import GlobalHydra

from dd_lightning.cli import main
from dd_lightning.experiment.run_files import JOB
from dd_lightning.experiment.settings.study import StudyPlan
from dd_lightning.lab.report.measures import check_objective, objective_of
from dd_lightning.lab.report.study import read_study
from dd_lightning.launch.commands import launch as app
from dd_lightning.launch.sweep import jobs as sweep_jobs
from dd_lightning.launch.sweep.folders import find_or_take, fingerprint, own_folder, take
from dd_lightning.records.tape import runs_in
from tests.sweeps import MadeUpRuns, stamps, summaries

pytestmark = pytest.mark.unit


@pytest.fixture
def runs(monkeypatch):
    """Runs that cost nothing."""
    made = MadeUpRuns()
    monkeypatch.setattr(app, "_play", made.play)
    monkeypatch.setattr("sys.argv", ["dd-lightning launch"])
    yield made
    GlobalHydra.instance().clear()


@pytest.fixture
def launch(runs, tmp_path, capsys):
    """Calls `dd-lightning launch -m` with overrides; gives what was printed."""

    def run(*overrides: str) -> str:
        quiet = ["hydra/job_logging=none", "hydra/hydra_logging=none"]
        app.main(["-m", f"hydra.sweep.dir={tmp_path / 'sweep'}", *quiet, *overrides])
        return capsys.readouterr().out

    return run


def test_finished_jobs_are_skipped_also_where_added_values_renumber_them(launch, runs, tmp_path):
    said = launch("algorithm.outer.lr=0.5,0.7")
    assert f"hydra.sweep.dir={tmp_path / 'sweep'} goes on with it" in said
    assert [name for name, *_ in runs.played] == ["0", "1"]
    before = stamps(tmp_path / "sweep")
    said = launch("algorithm.outer.lr=0.4,0.5,0.7")
    assert said.count("skipped: ") == 2 and "sweep/0 has finished; objective 2.05" in said
    assert runs.played[2:] == [("2", 1, 0.4)]  # "0" is that of 0.5
    after = stamps(tmp_path / "sweep")
    assert len(after) == 3 and {name: after[name] for name in before} == before
    study = read_study(sorted((tmp_path / "sweep").glob("[0-9]*")))
    for group in study.groups:  # each folder's record of its overrides is of its own run
        (run,) = group.runs
        loss = 2.001 + group.settings["algorithm.outer.lr"] / 10
        assert run.summary["loss"]["validation"] == pytest.approx(loss)


def test_a_failed_job_is_played_anew_in_an_emptied_folder(launch, runs, tmp_path, capsys):
    runs.fails_at = {2}
    with pytest.raises(SystemExit):
        launch("seed=1,2")
    assert {one["status"] for one in summaries(tmp_path / "sweep").values()} == {
        "finished",
        "failed",
    }
    runs.fails_at = set()
    capsys.readouterr()
    said = launch("seed=1,2")
    assert [seed for _, seed, _ in runs.played] == [1, 2, 2]
    assert "earlier start failed: anew in" in said and said.count("skipped: ") == 1
    assert {one["status"] for one in summaries(tmp_path / "sweep").values()} == {"finished"}


def test_a_job_that_is_played_anew_leaves_the_users_files_alone(launch, runs, tmp_path):
    runs.fails_at = {1}
    with pytest.raises(SystemExit):
        launch("seed=1")
    names = ("notes.txt", "figures/mine.png", "syncer/keep.ckpt", "learners/0/checkpoints/a.txt")
    for name in names:
        (tmp_path / "sweep/0" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "sweep/0" / name).write_text(name)
    runs.fails_at = set()
    launch("seed=1")
    assert [(tmp_path / "sweep/0" / name).read_text() for name in names] == [*names]
    assert summaries(tmp_path / "sweep")["0"]["status"] == "finished"


def test_a_job_leaves_a_finished_one_in_a_folder_below_its_own(launch, tmp_path):
    launch("+corpus=texts/en,texts", "hydra.sweep.subdir=${corpus}")
    assert len(list((tmp_path / "sweep").glob("**/summary.json"))) == 2


def test_no_job_overwrites_a_file_that_has_the_name_of_its_own(launch, runs, tmp_path, capsys):
    for name in ("0", "mine"):
        (tmp_path / "sweep" / name).mkdir(parents=True)
        (tmp_path / "sweep" / name / "config.yaml").write_text("mine")
    launch("seed=1")
    with pytest.raises(SystemExit):
        launch("seed=2", "hydra.sweep.subdir=mine")
    assert "would overwrite config.yaml" in capsys.readouterr().err
    assert [name for name, *_ in runs.played] == ["1"]
    for name in ("0", "mine"):
        assert (tmp_path / "sweep" / name / "config.yaml").read_text() == "mine"


def test_hydras_records_of_another_program_are_not_overwritten(launch, runs, tmp_path):
    (tmp_path / "sweep").mkdir()
    (tmp_path / "sweep/multirun.yaml").write_text("lr: 0.1\n")
    with pytest.raises(SystemExit, match="2"):
        launch("seed=1")
    assert not runs.played and (tmp_path / "sweep/multirun.yaml").read_text() == "lr: 0.1\n"


@pytest.mark.slow
def test_one_that_was_cut_short_goes_on_where_that_is_asked_for(
    launch, runs, tmp_path, monkeypatch
):
    folder = tmp_path / "sweep" / "0"
    resumed = []
    monkeypatch.setattr(
        app, "_play", lambda at, values: resumed.append((at, values["launcher"]["resume"]))
    )
    launch("seed=1")
    (folder / "tape.jsonl").write_text("")
    (folder / "syncer").mkdir()
    (folder / "syncer" / "step-1-3.ckpt").write_text("")
    launch("seed=1,2", "launcher.resume=last")  # the second has nothing to go on with
    assert resumed[1:] == [(folder, "last"), (tmp_path / "sweep" / "1", None)]


@pytest.mark.slow
def test_optuna_is_given_objectives_of_skipped_jobs_too(launch, runs, tmp_path):
    settings = ["hydra/sweeper=optuna", "hydra.sweeper.n_jobs=1", "hydra.sweeper.sampler.seed=1"]
    settings += ["algorithm.outer.lr=interval(0.3,0.9)", "hydra.sweeper.n_trials=2"]
    launch(*settings)
    first = yaml.safe_load((tmp_path / "sweep" / "optimization_results.yaml").read_text())
    assert len(runs.played) == 2
    assert first["best_value"] == pytest.approx(2.001 + min(lr for *_, lr in runs.played) / 10)
    (tmp_path / "sweep" / "optimization_results.yaml").unlink()
    said = launch(*settings)
    again = yaml.safe_load((tmp_path / "sweep" / "optimization_results.yaml").read_text())
    assert again == first and len(runs.played) == 2 and said.count("skipped: ") == 2


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0", "0.9.0"])
def test_an_earlier_sweep_keeps_its_finished_jobs_and_loses_nothing(
    launch, runs, tmp_path, capsys, version
):
    runs.fails_at = {2}
    with pytest.raises(SystemExit):
        launch("seed=1,2")
    folder = tmp_path / "sweep"
    for job in (folder / "0", folder / "1"):  # as that version left them, with other defaults
        values = yaml.safe_load((job / "config.yaml").read_text())
        values["algorithm"]["outer"]["lr"] = 0.7
        (job / "config.yaml").write_text(yaml.safe_dump(values))
        mark = {"sha256": fingerprint(values), "overrides": [f"seed={values['seed']}"]}
        mark |= {} if version == "0.1.0" else {"version": version}
        (job / JOB).write_text(json.dumps(mark))
    finished, failed = stamps(folder), (folder / "1" / "tape.jsonl").read_bytes()
    capsys.readouterr()
    with pytest.raises(SystemExit):
        launch("seed=1,2")
    assert f"0 is kept as {version} ran it, with algorithm.outer.lr=0.7 (now auto)." in (
        capsys.readouterr().err
    )
    runs.fails_at = set()
    launch("seed=1,2,3", "launcher.resume=last")
    assert [job[:2] for job in runs.played[2:]] == [("1", 2), ("1", 2), ("2", 3)]
    assert stamps(folder)["0"] == finished["0"]
    assert (folder / "1" / version / "unfinished-tape.jsonl").read_bytes() == failed
    assert [run.name for run in runs_in(folder)] == ["0", "1", "2"]
    assert find_or_take(folder, 0, "of a file that was edited since", ["seed=1"]) == "3"


def test_a_subdir_that_two_jobs_share_is_refused(launch, runs, capsys):
    with pytest.raises(SystemExit) as ended:
        launch("seed=1,2", "hydra.sweep.subdir=all")
    assert ended.value.code == 2
    assert "holds a job of another configuration; allowed: ${job_folder" in capsys.readouterr().err


def test_a_fingerprint_is_of_what_is_run():
    values = {"seed": 1, "launcher": {"resume": None, "keys": False}, "speeds": [1, 0.5]}
    assert fingerprint(values) == fingerprint(dict(reversed(values.items())))
    assert fingerprint(values) == fingerprint(
        values | {"launcher": {"keys": False, "resume": "last"}}
    )
    assert fingerprint(values) != fingerprint(values | {"seed": 2})
    assert fingerprint({1: "a", "b": 2}) == fingerprint({"b": 2, 1: "a"})


def test_a_folder_is_one_job_s(tmp_path):
    assert take(tmp_path / "0", "a", ["seed=1"]) and take(tmp_path / "0", "a", [])
    assert not take(tmp_path / "0", "b", []) and not take(tmp_path / "0", "b", ["seed=1"])
    assert find_or_take(tmp_path, 0, "b", []) == "1"
    assert find_or_take(tmp_path, 7, "a", []) == "0"
    (tmp_path / "7").mkdir()
    (tmp_path / "7" / "tape.jsonl").write_text("of an earlier version, without a mark")
    assert find_or_take(tmp_path, 7, "c", []) == "8"
    assert take(tmp_path / "9", "c", [])  # the same began twice at once; one has finished
    (tmp_path / "9" / "summary.json").write_text(json.dumps({"status": "finished"}))
    assert find_or_take(tmp_path, 7, "c", []) == "9"
    assert json.loads((tmp_path / "0" / JOB).read_text())["overrides"] == ["seed=1"]


def test_a_job_that_another_process_plays_is_waited_for(tmp_path, monkeypatch, capsys):
    asked = []

    def flock(file, operation):
        asked.append(operation)
        if operation & fcntl.LOCK_NB:
            raise BlockingIOError

    take(tmp_path / "0", fingerprint({"seed": 1}), [])
    monkeypatch.setattr(fcntl, "flock", flock)
    with own_folder(tmp_path / "0", {"seed": 1}, []):
        pass
    assert asked[1:] == [fcntl.LOCK_EX]
    assert "waiting: another process plays" in capsys.readouterr().out


def test_processes_of_an_earlier_start_are_awaited_then_named(tmp_path, monkeypatch):
    left = [[7, 8], [7], []]
    monkeypatch.setattr(sweep_jobs, "leftovers", lambda folder: left.pop(0))
    (tmp_path / "tape.jsonl").touch()
    sweep_jobs.empty_folder(tmp_path)
    assert left == [] and not list(tmp_path.iterdir())
    monkeypatch.setattr(sweep_jobs, "leftovers", lambda folder: [7, 8])
    monkeypatch.setattr(sweep_jobs, "LEFTOVERS_S", 0.0)
    (tmp_path / "tape.jsonl").touch()
    with pytest.raises(ValueError, match="whose processes 7, 8 are still running"):
        sweep_jobs.empty_folder(tmp_path)


def test_an_objective_is_a_measure_of_the_run(tmp_path):
    values = {"seed": 3, "learners": 2, "task": {"name": "text"}}
    MadeUpRuns().play(tmp_path, values | {"algorithm": {"outer": {"lr": 0.5}}})
    assert objective_of(tmp_path, values) == pytest.approx(2.053)
    assert objective_of(tmp_path, values | {"objective": ["seconds", "validation_loss"]}) == [
        25.0,
        pytest.approx(2.053),
    ]
    assert objective_of(tmp_path, values | {"objective": "metrics.recall"}) is None  # has none


def test_joblib_with_one_job_at_a_time_plays_them_in_the_sweep_itself(launch, runs):
    """[ended as a worker that had lost its sweep, with 130 at the first job]"""
    launch("hydra/launcher=joblib", "hydra.launcher.n_jobs=1", "algorithm.outer.lr=0.5,0.7")
    assert [name for name, *_ in runs.played] == ["0", "1"]


@pytest.mark.parametrize(
    ("objective", "said"),
    [
        ("goodputt", "Did you mean goodput"),
        ([], "allowed: a measure"),
        ("loss_at_equal_tokens", "objective is 'loss_at_equal_tokens'; allowed: "),
        ("seconds_to_loss", r"study\.target_loss is null"),
    ],
)
def test_a_wrong_objective_is_refused(objective, said):
    with pytest.raises(ValueError, match=said):
        check_objective(objective, StudyPlan())


def test_a_report_overwrites_no_file_of_the_users(launch, tmp_path, capsys):
    launch("seed=1,2")
    (tmp_path / "sweep/study.md").write_text("mine")
    (tmp_path / "alone").mkdir()
    (tmp_path / "alone/tape.jsonl").write_bytes((tmp_path / "sweep/0/tape.jsonl").read_bytes())
    (tmp_path / "alone/report.html").write_text("mine")
    for folder, name in (("sweep", "study.md"), ("alone", "report.html")):
        assert main(["report", str(tmp_path / folder)]) == 2 and name in capsys.readouterr().err
        assert (tmp_path / folder / name).read_text() == "mine"
