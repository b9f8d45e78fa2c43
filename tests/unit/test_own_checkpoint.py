"""Random states, torn files and whose folder it is."""

from __future__ import annotations

import io
import os
import random
import shutil

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import FileSystemWriter

from dd_lightning.learner import checkpoints as distributed_files
from dd_lightning.learner import checkpoints as own_checkpoint
from dd_lightning.learner.checkpoints import RNG_OF_RANKS, packed, restore_rng, rng_states, unpacked

KEY = own_checkpoint.CHECKPOINT_KEY
pytestmark = pytest.mark.unit


def draw():
    np_random = np.random.rand(3).tolist(), np.random.randn()
    return random.random(), random.gauss(0, 1), np_random, torch.rand(3).tolist()


def test_random_states_come_back_through_a_weights_only_file():
    random.gauss(0, 1)  # leaves half of a pair behind, as numpy's does
    np.random.randn()
    file = io.BytesIO()
    torch.save(rng_states(), file)
    expected = draw()
    file.seek(0)
    restore_rng(torch.load(file, weights_only=True))
    assert draw() == expected


def write(path, values, modified):
    torch.save(values, path)
    os.utime(path, (modified, modified))


@pytest.mark.parametrize("harm", ["torn", "flipped", "empty", "text"])
def test_a_torn_file_is_skipped_for_the_one_before(tmp_path, caplog, harm):
    write(tmp_path / "epoch=0-step=3.ckpt", {"a": torch.zeros(1000)}, 100)
    last = tmp_path / "last.ckpt"
    write(last, {"a": torch.ones(1000)}, 200)
    assert own_checkpoint.newest_whole(tmp_path) == last
    data = bytearray(last.read_bytes())
    middle = data.index(np.float32(1).tobytes() * 100)
    data[middle] ^= 1
    harmed = {"torn": data[: len(data) // 2], "flipped": data, "empty": b"", "text": b"no"}[harm]
    last.write_bytes(harmed)
    assert own_checkpoint.newest_whole(tmp_path) == tmp_path / "epoch=0-step=3.ckpt"
    assert "last.ckpt cannot be read" in caplog.text and "one before" in caplog.text
    (tmp_path / "epoch=0-step=3.ckpt").unlink()
    assert own_checkpoint.newest_whole(tmp_path) is None
    assert "starts without one" in caplog.text
    assert own_checkpoint.newest_whole(tmp_path / "none") is None


def test_a_link_to_a_deleted_checkpoint_is_passed_over(tmp_path):
    """Lightning deletes the old checkpoint before it points `last.ckpt` at the new one."""
    write(tmp_path / "step=4.ckpt", {}, 100)
    (tmp_path / "last.ckpt").symlink_to("step=3.ckpt")
    assert own_checkpoint.newest_whole(tmp_path) == tmp_path / "step=4.ckpt"


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")  # torch 2.9, of its own code
def test_a_directory_is_whole_or_passed_over(tmp_path):
    def written(name):
        state = {"state_dict": {"a": torch.ones(1000)}}
        dcp.save(state, storage_writer=FileSystemWriter(tmp_path / name), no_dist=True)
        torch.save({"epoch": 3}, tmp_path / name / "meta.pt")
        return tmp_path / name

    before, last = written("step=3.ckpt"), written("last.ckpt")
    os.utime(before, (100, 100))
    assert own_checkpoint.newest_whole(tmp_path) == last
    assert distributed_files.load_in_one(last, None)["state_dict"]["a"].sum() == 1000
    (data,) = last.glob("*.distcp")
    data.write_bytes(data.read_bytes()[:-1])
    assert own_checkpoint.newest_whole(tmp_path) == before
    for part in ("meta.pt", ".metadata"):
        (before / part).write_bytes((before / part).read_bytes()[:-1])
        assert own_checkpoint.newest_whole(tmp_path) is None
        shutil.rmtree(before)
        before = written("step=3.ckpt")


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_directory_takes_the_place_of_another_when_it_is_whole(tmp_path):
    import torch.distributed.checkpoint as dcp

    path = tmp_path / "last.ckpt"

    def write(number, fails=False):
        with distributed_files.replaced(path, leads=True, broadcast=str) as folder:
            dcp.save({"x": torch.tensor(number)}, checkpoint_id=folder)
            torch.save({}, folder / distributed_files.META)
            assert not fails

    def read():
        dcp.load(state := {"x": torch.tensor(0)}, checkpoint_id=path)
        return distributed_files.whole(path) and state["x"].item()

    path.write_text("the file of a learner that was not sharded")
    write(1)
    write(2)
    with pytest.raises(AssertionError):
        write(3, fails=True)
    distributed_files.remove_unfinished(tmp_path)
    assert read() == 2
    write(4)
    assert read() == 4 and len(list(path.rglob("*.distcp"))) == 1


def test_ranks_go_on_with_their_own_random_states():
    def state():
        return {"learner": "0", "rng": rng_states(), RNG_OF_RANKS: [other]}

    torch.manual_seed(1)
    other = unpacked(packed(rng_states()))
    expected = draw()
    torch.manual_seed(2)
    own_checkpoint.begin_rng(state(), 1, 2)
    assert draw() == expected
    mine = state()
    expected = draw()
    with pytest.warns(UserWarning, match="of 2 ranks, this learner has 1"):
        own_checkpoint.begin_rng(mine, 0, 1)
    assert draw() == expected and RNG_OF_RANKS not in mine
    for rank in (1, 2):  # of three: begins anew
        before, mine = torch.get_rng_state(), state()
        own_checkpoint.begin_rng(mine, rank, 3)
        assert torch.equal(before, torch.get_rng_state()) and "rng" not in mine


def test_a_newer_state_is_refused_and_anothers_gives_no_place():
    with pytest.raises(ValueError, match=r"version 8.*reads up to 7"):
        own_checkpoint.take_out({KEY: {"version": 8, "learner": "0"}}, "0")
    foreign = {"version": 1, "learner": "1", "rng": {}, RNG_OF_RANKS: [{}], "step": 3}
    found = own_checkpoint.take_out({KEY: foreign | {"data_position": 3}}, "0")
    assert found["step"] == 3 and not found.keys() & {"rng", RNG_OF_RANKS, "data_position"}
    own_checkpoint.begin_rng(found, 1, 2)  # nothing to restore, and nothing to say


def test_what_a_killed_learner_left_half_written_is_removed(tmp_path):
    (tmp_path / "epoch=1.ckpt.1.partial").write_bytes(b"half")
    (tmp_path / "last.ckpt.0123abcd.partial").write_bytes(b"half")
    for name in ("epoch=2.ckpt", "mine.ckpt"):
        (tmp_path / name / "shards-0123456789ab").mkdir(parents=True)
    users = {"download.ckpt.partial", "mine.ckpt/notes.txt", "mine.ckpt/shards-list"}
    for name in users:
        (tmp_path / name).touch()
    own_checkpoint.remove_unfinished(tmp_path)
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert left == users | {"mine.ckpt"}
