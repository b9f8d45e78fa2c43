"""The folders of several syncers before 0.9.0 are resumed, rolled back and exported at one step.

`tests/compatibility` has real ones. These have the disagreements that such syncers could reach.
"""

import shutil

import msgspec
import pytest
import torch

from dd_lightning.cli import main
from dd_lightning.errors import SettingError
from dd_lightning.protocol.syncer_core import SyncerCore
from dd_lightning.stored.checkpoint import STATE_KEY
from dd_lightning.stored.several_syncers import SavedStep, common_checkpoint, convert
from dd_lightning.syncer.folder import Started, list_checkpoints
from dd_lightning.syncer.history import read_core, read_history
from dd_lightning.syncer.mirror import Mirror
from dd_lightning.syncer.parts import Choice, find_checkpoint
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
H = 12
FIRST = "shard-0-of-2/syncer"


def scripted():
    return ScriptedCore(1, {"shard": "0/2"}).started("0").core


def save(run, index, *steps, tokens_a_step=10, **more):
    """Write what syncer `index` had of a run: every second row of each table by fragment."""
    folder = run / f"shard-{index}-of-2" / "syncer"
    folder.mkdir(parents=True, exist_ok=True)
    run_state = scripted().run
    state = run_state.state()
    layout = msgspec.to_builtins(run_state.layout)
    layout["fragments"] = layout["fragments"][index::2]
    state["config"]["shard"] = f"{index}/2"
    state["contains"], state["lines"] = state["contains"][index::2], state["lines"][index::2]
    for account in state["accounts"]:
        for name in ("marks", "ends", "merged", "lost", "merged_upto"):
            account[name] = account[name][index::2]
    for step in steps:
        tokens, own = step * tokens_a_step, len(state["lines"])
        core = state | {"progress": step, "merges": step, "step_tolerance": 0}
        core |= {"versions": [[1, step]] * own, "line_tokens": [[tokens, tokens, 0]] * own}
        core |= {"tokens_merged": tokens, **more}
        saved = {"format": 8, "core": core, "config": core["config"], "layout": layout}
        torch.save({"state_dict": {}, STATE_KEY: saved}, folder / f"step-1-{step}.ckpt")


def newest(run):
    """Return the merges of each fragment in the checkpoint that the run goes on from."""
    found = find_checkpoint(run / FIRST)
    assert found.core == read_core(found.path) and all(part.exists() for part in found.parts)
    return [number for _, number in found.core["versions"]]


def resume(run, epoch):
    return convert(list_checkpoints(run / FIRST)[0], epoch)


@pytest.fixture
def run(tmp_path):
    save(tmp_path, 0, 0, 32, 64, 96, 128)
    save(tmp_path, 1, 0, 30, 64, 70)
    return tmp_path


def test_a_resume_goes_on_from_the_common_step_and_keeps_the_rest(run):
    said = resume(run, 2)
    assert "of step 64" in said and "different" not in said
    assert set(newest(run)) == {64} and len(read_history(run / FIRST)) == 5 + 1
    assert resume(run, 3) == ""


def test_parts_that_hold_different_training_are_named_and_a_sick_learner_stays_out(run):
    sick = {"0": {"in_a_row": 3, "kept_out": "its updates explode"}}
    save(run, 1, 128, tokens_a_step=5, health=sick)
    assert "different training: 1,280, 640 tokens" in resume(run, 2)
    restored = find_checkpoint(run / FIRST).core
    core = SyncerCore(scripted().config, run_id="r", epoch=3, restored=restored)
    assert [core.run.lineage.contents(fragment).tokens for fragment in (0, 1)] == [1280, 640]
    assert core.state()["health"]["0"]["kept_out"]


def test_a_part_on_another_machine_is_asked_for(run):
    shutil.rmtree(run / "shard-1-of-2")
    with pytest.raises(SettingError, match=r"shard-1-of-2 has no checkpoint.*Copy that folder"):
        resume(run, 2)


@pytest.mark.parametrize(
    ("words", "merges"),
    [
        ("--to-step 70", [64, 64]),
        ("--to-step 40", None),
        ("--to-step 40 --allow-mixed", [32, 30]),
        ("--to-checkpoint step-1-64.ckpt", [64, 64]),
        ("--to-checkpoint step-1-96.ckpt step-1-64.ckpt", None),
        ("--to-checkpoint step-1-96.ckpt step-1-64.ckpt --allow-mixed", [96, 64]),
    ],
)
@pytest.mark.parametrize("was_resumed", [False, True])
def test_a_rollback_is_of_one_step_or_is_refused(run, words, merges, was_resumed):
    if was_resumed:
        resume(run, 2)
    before = read_history(run / FIRST)
    assert main(["rollback", str(run), *words.split()]) == (0 if merges else 2)
    assert newest(run)[:2] == merges if merges else read_history(run / FIRST) == before


def test_so_is_an_export(run):
    before = sorted(run.rglob("*"))
    found = find_checkpoint(run / FIRST)
    assert [file.name for file in found.files] == ["step-1-64.ckpt"] * 2
    assert "their own newest are of the steps [128, 70]" in found.doubts[0]
    assert find_checkpoint(run / FIRST, Choice(allows_mixed=True)).parts[0].name == "step-1-70.ckpt"
    assert sorted(run.rglob("*")) == before
    with pytest.raises(SettingError, match="no trained checkpoint of a common step"):
        find_checkpoint(run / FIRST, Choice(step=40))


@pytest.mark.parametrize(
    ("first", "second", "at_most", "wanted"),
    [
        ([(192,), (128,)], [(190,), (128,)], None, [128, 128]),
        ([(192,), (128,)], [(192,), (128,)], 191, [128, 128]),
        ([(187, H)], [(30, H)], None, None),
        ([(187, H), (128,)], [(189, H), (128,)], None, [187, 189]),
        ([(128,), (64,)], [(128, H, True), (64,)], None, [64, 64]),
        ([(500, H, False, "a:9")], [(344, H, False, "a:9")], None, [500, 344]),
        ([(500, H, False, "a:9")], [(344, H, False, "a:7")], None, None),
        ([(128,)], [], None, None),
    ],
)
def test_which_checkpoints_belong_together(first, second, at_most, wanted):
    histories = [{one[0]: SavedStep(*one) for one in saved} for saved in (first, second)]
    assert common_checkpoint(histories, at_most) == wanted


def test_a_resume_fetches_the_part_of_another_machine_from_its_mirror(run):
    mirror, other = Mirror(str(run / "mirror"), "shard-0-of-2"), run / "shard-1-of-2"
    (other / "tape.jsonl").write_text("{}\n")
    (other / "syncer/step-1-70.ckpt").rename(run / "later")
    theirs = mirror.beside(other.name)
    theirs.copy(other, Started("r", 0.0), keep=2)
    (run / "later").rename(other / "syncer/step-1-70.ckpt")
    theirs.copy(other, Started("r", 0.0), keep=2)
    shutil.rmtree(other)
    assert "of step 64" in convert(run / FIRST / "step-1-128.ckpt", 2, mirror)
    assert set(newest(run)) == {64}
