"""Which folders are gone on with, and what of the command line a resumed run does not take."""

from __future__ import annotations

import json

import pytest
import yaml

from dd_lightning.experiment.running.configs import write_configs
from dd_lightning.experiment.settings.command_line import with_open_keys
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.experiment.training.evaluator import newest_evaluated
from dd_lightning.launch.resuming.extension import changes_in, store_changes, without_effect
from dd_lightning.launch.resuming.resume import put_aside, read_run
from dd_lightning.settings.yaml_files import read_stored
from tests.unit.test_launch_settings import resolved

pytestmark = pytest.mark.unit


@pytest.fixture
def folder(tmp_path):
    """Of an interrupted run with one cut."""
    config = {"seed": 5, "launcher": {"name": "local", "listen": "tcp://127.0.0.1:0"}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    (tmp_path / "tape.jsonl").write_text("")
    (tmp_path / "summary.json").write_text(json.dumps({"status": "interrupted"}))
    (tmp_path / "syncer" / "cuts").mkdir(parents=True)
    (tmp_path / "syncer" / "cuts" / "c2.json").write_text("{}")
    return tmp_path


def test_everything_is_the_run_s_own_configuration(folder):
    for resume in ("last", "c2"):
        values = read_run(folder, resume)
        assert values["seed"] == 5 and values["launcher"]["listen"] == "tcp://127.0.0.1:0"
        assert values["launcher"]["resume"] == resume


def test_a_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"launcher\.resume is 'last'.*holds no run; allowed:"):
        read_run(tmp_path, "last")


def test_a_finished_run_is_refused(folder):
    (folder / "summary.json").write_text(json.dumps({"status": "finished"}))
    with pytest.raises(ValueError, match="has finished: there is nothing to go on with"):
        read_run(folder, "last")


def test_an_unknown_cut_is_refused_with_those_that_are_there(folder):
    with pytest.raises(ValueError, match=r"no such distributed checkpoint; allowed: last \| c2"):
        read_run(folder, "c1")


def test_overrides_without_effect_are_named():
    given = ["experiment=smoke", "+trainer.x=1", "launcher.resume=last", "hydra.run.dir=x"]
    said = without_effect(given)
    assert [one.partition(" has no effect")[0] for one in said] == given[:2]


def test_the_setting_is_checked():
    settings = check_settings(resolved("launcher.resume=last"))
    assert (settings.resume, settings.cut) == ("last", None)
    assert check_settings(resolved("launcher.resume=c3")).cut == "c3"
    assert check_settings(resolved()).resume is None
    with pytest.raises(ValueError, match=r"launcher\.resume is 'c-7'; allowed: null, last, or an"):
        check_settings(resolved("launcher.resume=c-7"))


def test_checkpoints_after_a_cut_are_put_aside_and_not_lost(tmp_path):
    for turn in range(2):
        own = tmp_path / "learners" / "0" / "checkpoints"
        own.mkdir(parents=True)
        (own / "last.ckpt").write_text(str(turn))
        put_aside(tmp_path, "c2")
        assert not own.exists()
        kept = sorted(own.parent.glob("checkpoints.before-c2*/last.ckpt"))
        assert [file.read_text() for file in kept] == [str(one) for one in range(turn + 1)]


def test_the_evaluator_goes_on_after_what_was_evaluated(tmp_path):
    assert newest_evaluated(tmp_path) is None
    rows = [{"file": name, "loss": 1.0} for name in ("step-1-0.ckpt", "step-1-9.ckpt")]
    (tmp_path / "evaluations.jsonl").write_text("".join(json.dumps(r) + "\n" for r in rows))
    assert newest_evaluated(tmp_path) == tmp_path / "syncer" / "step-1-9.ckpt"


def test_a_finished_run_is_extended_and_keeps_all_else(folder):
    write_configs(check_settings(resolved("trainer.max_steps=100", "algorithm.codec=none")), folder)
    (folder / "summary.json").write_text(json.dumps({"status": "finished"}))
    before = yaml.safe_load((folder / "syncer.yaml").read_text())

    def resumed(*overrides):
        changes = changes_in(overrides, resolved(*overrides))
        return check_settings(read_run(folder, "last", changes)), changes

    with pytest.raises(ValueError, match="To extend it, add a larger"):
        resumed("trainer.max_steps=100", "seed=4")
    with pytest.raises(ValueError, match=r"trainer\.max_steps is 50, but the run .* has 100"):
        resumed("trainer.max_steps=50")
    settings, changes = resumed("trainer.max_steps=90000", "seed=4", "launcher.mirror=/copy")
    store_changes(settings, folder, changes)
    assert yaml.safe_load((folder / "syncer.yaml").read_text()) == before | {"max_steps": 90000}
    again = check_settings(read_run(folder, "last"))  # as after another interruption
    assert (again.experiment.max_steps, again.experiment.seed) == (90000, 1)
    assert again.syncer.algorithm == settings.syncer.algorithm
    assert again.launcher.mirror == "/copy"


def test_a_resume_takes_new_addresses():
    words = ["launcher.resume=last", "launcher.listen=tcp://127.0.0.2:7000"]
    words += ["launcher.address=tcp://new:7000", "launcher.sites.lima.address=tcp://gate:443"]
    changes = changes_in(words, resolved(*with_open_keys(words)))
    assert [f"{key}={value}" for key, value in changes.items()] == words[1:]
    assert without_effect(words) == []


@pytest.mark.parametrize("parameters", [10**6, 8 * 10**9])
def test_the_syncers_settings_follow_from_the_runs_alone(tmp_path, parameters):
    write_configs(
        check_settings(resolved("trainer.max_steps=4000")).for_model(parameters), tmp_path
    )
    (tmp_path / "tape.jsonl").touch()
    before = read_stored(tmp_path / "syncer.yaml")
    (tmp_path / "syncer.yaml").write_text("left by a resume that was killed")
    store_changes(check_settings(read_run(tmp_path, "last")), tmp_path, {})
    assert read_stored(tmp_path / "syncer.yaml") == before
    assert bool(before["undecided"]) == (parameters > 10**9)
