"""The folders of several syncers are resumed, rolled back and exported at one step."""

import shutil

import pytest
import torch
from msgspec.structs import replace

from dd_lightning.cli import main
from dd_lightning.commands.export import find_checkpoints
from dd_lightning.errors import SettingError
from dd_lightning.protocol import Join, Refused, SyncerConfig
from dd_lightning.syncer import parse, rebuilding
from dd_lightning.syncer.parts import resume_from_one_step, saved_steps, syncer_folders
from dd_lightning.theta import STATE_KEY
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


def save(run, index, *steps, **more):
    folder = run / f"shard-{index}-of-2" / "syncer"
    folder.mkdir(parents=True, exist_ok=True)
    state = ScriptedCore(1, {"shard": f"{index}/2"}).core.state()
    for step in steps:
        core = state | {"progress": step, "merges": step, "step_tolerance": 0} | more
        torch.save({"state_dict": {}, STATE_KEY: {"core": core}}, folder / f"step-1-{step}.ckpt")


def newest(run):
    return [next(iter(saved_steps(folder).values())).step for folder in syncer_folders(run)]


@pytest.fixture
def run(tmp_path):
    save(tmp_path, 0, 0, 32, 64, 96, 128)
    save(tmp_path, 1, 0, 30, 64, 70)
    return tmp_path


def test_a_resume_goes_on_from_the_common_step_and_keeps_the_rest(run):
    assert "from step 64" in resume_from_one_step(run)
    assert newest(run) == [64, 64] and len(list(run.glob("*/syncer/undone/*"))) == 3
    assert resume_from_one_step(run) == ""


def test_a_lost_part_is_not_begun_anew(run):
    shutil.rmtree(run / "shard-1-of-2")
    assert "syncer 1 has no checkpoint" in resume_from_one_step(run)
    with pytest.raises(SettingError, match="holds no run yet"):
        parse(["--run-dir", str(run), "--shard", "1/2"])


@pytest.mark.parametrize("state_from", ["cold", "checkpoint"])
def test_only_a_living_learner_rebuilds_a_part_of_a_trained_model(state_from, monkeypatch):
    join = Join("0", "a", 1, first_run="r", first_has_merged=True, state_from=state_from)
    config = SyncerConfig.load({"timeouts": {"reanchor": 0.01}})
    monkeypatch.setattr(rebuilding, "_joins", lambda joins: joins)
    with pytest.raises(SettingError, match="is not begun anew"):
        rebuilding._best_join([join], config)
    living = replace(join, state_from="self")
    assert rebuilding._best_join([join, living], config) == living


def test_a_syncer_without_its_part_refuses_a_new_learner_of_a_trained_run():
    second = ScriptedCore(1, {"shard": "1/2"})
    second.join("0", first_run="r", first_has_merged=True)
    (refused,) = second.sent("0", Refused)
    assert refused.fatal and "--from-learners" in refused.reason


def test_half_a_rollback_is_refused_until_it_is_repeated(run):
    save(run, 1, 70, rollbacks=1)
    with pytest.raises(SettingError, match=r"only some.*--to-step 64"):
        resume_from_one_step(run)
    assert main(["rollback", str(run), "--to-step", "64"]) == 0
    assert resume_from_one_step(run) == ""


@pytest.mark.parametrize(
    ("words", "code", "steps"),
    [
        ("--to-step 70", 0, [64, 64]),
        ("--to-step 40", 2, [128, 70]),
        ("--to-step 40 --allow-mixed", 0, [30, 30]),
        ("--to-checkpoint step-1-96.ckpt step-1-64.ckpt", 2, [128, 70]),
    ],
)
def test_a_rollback_is_of_one_step_or_is_refused(run, words, code, steps):
    assert main(["rollback", str(run), *words.split()]) == code
    assert newest(run) == steps


def test_so_is_an_export(run):
    assert [one.name for one in find_checkpoints(run)] == ["step-1-64.ckpt"] * 2
    assert find_checkpoints(run, allow_mixed=True)[1].name == "step-1-70.ckpt"
    with pytest.raises(SettingError, match="no trained checkpoint of a common step"):
        find_checkpoints(run, step=40)
