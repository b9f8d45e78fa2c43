"""The manual's task and rules, launched from Python and read as tables."""

import json
import shutil
import sys

import hydra
import pytest
from hydra.core.hydra_config import HydraConfig

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.lab.api import RunFailed, compose, launch, load_results, simulate
from dd_lightning.records.tape import read_events
from tests.lab.report.test_fair_studies import add_run, read
from tests.pages import DOCS, fenced
from tests.support.manual_files import write_manual_files

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
SMALL = ("task=sine", "mode=simulate", "learners=2", "trainer.max_steps=24")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    write_manual_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(
        "dd_lightning.lab.report.page.write_figures", lambda *_: []
    )  # They are slow.
    yield
    for module in ("my_rules", "my_task"):
        sys.modules.pop(module, None)


def test_the_manuals_example_runs_as_printed(tmp_path):
    before = (sys.stdout, HydraConfig.instance().cfg)
    example = {}
    exec(*fenced(DOCS / "studies.md", "python"), example)
    assert (sys.stdout, HydraConfig.instance().cfg) == before
    runs = example["runs"].set_index("run")
    assert list(runs["algorithm.outer.lr"]) == [0.01, 0.02]
    assert example["curves"][["step", "seconds", "value"]].notna().all(axis=None)
    for name, curve in example["losses"].groupby("run"):
        assert len(curve) > 5 and curve.step.is_monotonic_increasing
        assert list(curve.step.iloc[[0, -1]]) == [0, 60]
        assert curve.value.iloc[-1] == runs.validation_loss[name]
    assert len(read(tmp_path / "runs/rates")[1]) == 2
    with pytest.raises(SettingError, match="holds a run already"):
        launch(example["config"], "runs/rates/0.01")


def test_a_rule_sees_stale_work_logs_to_the_tables_and_is_replayed(tmp_path):
    rule = "algorithm.merge={_target_: my_rules.StalenessWeighted}"
    often = ("algorithm.sync_every=2", "algorithm.fragments=2", "trainer.max_steps=60")
    far = ("learners=3", "network=three_continents", "simulate.step_s=0.05")
    far += ("algorithm.grace_cap=2",)  # so rounds do not wait for the farthest learner
    file = tmp_path / "my_rules.py"
    logged = ('"largest_share", shares.max()', '"oldest", max(context.staleness)')
    file.write_text(file.read_text().replace(*logged))
    folder = launch(compose(*SMALL, rule, *often, *far, config_dir="conf"), "run")
    rounds = {}
    for row in read_events(folder):
        if row["event"] == "contribution" and row["verdict"] == "accepted":
            rounds.setdefault(row["round"], []).append(row["staleness"])
    runs, curves = load_results(folder, curves="oldest")
    assert list(curves.value) == [max(ages) for ages in rounds.values() if len(ages) > 1]
    assert curves.value.max() > 0
    assert runs["merge.oldest"][0] == pytest.approx(curves.value.mean())
    assert read(folder)[1][0]["oldest"] == f"{curves.value.mean():.4g}"
    assert main(["replay", str(folder)]) == 0


def test_hydras_own_compose_gives_the_same_run_and_an_unfinished_run_is_read(tmp_path):
    with hydra.initialize_config_module("dd_lightning.conf", version_base="1.3"):
        ours = compose(*SMALL, "seed=5", config_dir="conf")
        ours.seed = 1
        launch(ours, "runs/a")
        launch(hydra.compose("config", [*SMALL, f"hydra.searchpath=[{tmp_path}/conf]"]), "runs/b")
    cut = shutil.copytree("runs/a", tmp_path / "runs/c")
    (cut / "summary.json").unlink()
    (cut / "tape.jsonl").write_text((cut / "tape.jsonl").read_text().partition("run_end")[0])
    runs, curves = load_results("runs", curves=["validation_loss"])
    assert list(runs.status) == ["finished", "finished", "unfinished"]
    assert curves.groupby("run").value.apply(tuple).value_counts().tolist() == [3]
    assert load_results("runs", curves=[]).curves.empty


def test_a_swept_setting_may_have_the_name_of_a_column(tmp_path):
    for learner in ("ddp", "fsdp"):
        add_run(tmp_path / "runs", f"learner={learner}")
    curves = load_results("runs", curves="validation_loss").curves
    assert list(curves["config.learner"]) == ["ddp", "ddp", "fsdp", "fsdp"]
    assert list(curves.step) == [50, 100, 50, 100]


@pytest.mark.parametrize(
    ("word", "said"),
    [
        ("lerners=2", "Did you mean learners"),
        ("experiment=benchmark", "is a sweep"),
        ("algorithm.merge={_target_: __main__.Rule}", "Move it to a module"),
    ],
)
def test_what_cannot_work_is_refused_before_a_folder_is_made(word, said, tmp_path):
    with pytest.raises(SettingError, match=said):
        launch(compose(word), "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_run_in_processes_is_launched_and_extended():
    words = ("task=sine", "learners=1", "trainer.max_steps=24", "launcher.step_floor_s=0.1")
    launch(compose(*words, config_dir="conf"), "run")
    folder = launch(compose("launcher.resume=last", "trainer.max_steps=48"), "run")
    runs, curves = load_results(folder)
    assert runs.uptime[0] == pytest.approx(1)
    assert curves.step.max() == 48
    assert "stopped and resumed" in read(folder)[2]


def test_simulate_is_a_launch_that_shows_and_draws_nothing(tmp_path, capsys):
    config = compose(*SMALL, "mode=processes", config_dir="conf")
    summary = simulate(config, "quiet")
    assert not capsys.readouterr().out and not (tmp_path / "quiet/report.html").exists()
    assert config.mode == "processes"
    folder = launch(compose(*SMALL, config_dir="conf"), "loud")
    launched = json.loads((folder / "summary.json").read_text())
    assert summary["parameters_sha256"] == launched["parameters_sha256"] is not None
    assert (folder / "report.html").exists()


@pytest.mark.parametrize("status", ["finished", "failed"])
def test_simulate_accepts_only_a_finished_run_and_only_if_asked(status, monkeypatch, tmp_path):
    def end_with_a_problem(config, folder):
        (tmp_path / folder / "summary.json").write_text(json.dumps({"status": status}))
        raise RunFailed("learner 1 was given up")

    monkeypatch.setattr("dd_lightning.lab.api.launch", end_with_a_problem)
    with pytest.raises(RunFailed):
        simulate(compose(), allow_problems=status == "failed")
    if status == "finished":
        assert simulate(compose(), allow_problems=True) == {"status": status}
