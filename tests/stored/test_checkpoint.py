"""A syncer's checkpoint of any release is loaded with the keys that one of today has."""

import json
import tarfile
from pathlib import Path

import pytest
import torch

from dd_lightning.stored.checkpoint import STATE_KEY, load_checkpoint
from tests.saved_states import checkpoint_of

pytestmark = pytest.mark.unit
RELEASES = Path(__file__).parents[1] / "compatibility" / "releases"
ARCHIVES = sorted([*RELEASES.glob("???????.tar.xz"), *RELEASES.glob("*.scripts.tar.xz")])


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda file: file.name[:7])
def test_no_key_is_left_for_a_reader_to_guess(archive, tmp_path):
    with tarfile.open(archive) as opened:
        names = [name for name in opened.getnames() if name.startswith("own/syncer/step-")]
        (tmp_path / "file.ckpt").write_bytes(opened.extractfile(max(names)).read())
    then, now = load_checkpoint(tmp_path / "file.ckpt")[STATE_KEY], checkpoint_of()[STATE_KEY]
    assert now.keys() <= then.keys()
    assert now["core"].keys() - then["core"].keys() <= {"package_version"}


def test_a_scripts_arguments_are_not_compared_with_those_that_other_rules_have_masked(tmp_path):
    known = {"script": {"task.arguments": "83115411"}, "task": {"trainer.max_steps": "1a2b3c4d"}}
    contents = checkpoint_of(learner_settings=known)
    for number, kept in ((9, ["task"]), (10, ["script", "task"])):
        contents[STATE_KEY]["format"] = number
        torch.save(contents, tmp_path / f"{number}.ckpt")
        core = load_checkpoint(tmp_path / f"{number}.ckpt")[STATE_KEY]["core"]
        assert list(core["learner_settings"]) == kept


def test_a_run_from_before_sizes_were_saved_takes_them_from_its_event_log(tmp_path):
    row = {"event": "learner_stats", "t_s": 20.0, "learner": "large", "generation": 0, "step": 40}
    row |= {"odometer": 4000, "seconds_stepping": 20.0, "step_seconds_p50": 0.5}
    rows = [row, row | {"odometer": 0}, row | {"learner": "replaced"}]
    lines = [json.dumps(each, separators=(",", ":")) for each in rows]
    (tmp_path / "tape.jsonl").write_text("\n".join([*lines, lines[0][:40]]))
    contents = checkpoint_of(slots={"large": 1})
    contents[STATE_KEY]["format"] = 6
    del contents[STATE_KEY]["core"]["sizes"]
    file = tmp_path / "syncer" / "step-1-5.ckpt"
    file.parent.mkdir()
    torch.save(contents, file)
    assert load_checkpoint(file)[STATE_KEY]["core"]["sizes"] == [[1, "large", 100, 200]]
