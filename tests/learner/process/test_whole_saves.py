"""Learners that call `torch.save` with one path leave a file that one of them has saved."""

import os
import subprocess
import sys
import tempfile
import time

import pytest
import torch

from dd_lightning.learner.process.whole_saves import ABANDONED_S, make_saves_whole

SCRIPT = """
import os, torch, dd_lightning
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with dd_lightning.Learner(model, optimizer, max_steps=30) as learner:
    while not learner.done:
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step()
own = int(os.environ["DD_LEARNER"])
for _ in range(100):
    torch.save([torch.full([100_000 + 999 * own], own) for _ in range(8)], "model.pt")
    assert len(torch.cat(torch.load("model.pt")).unique()) == 1
open(f"read-{own}", "w").close()
"""


@pytest.fixture
def whole(monkeypatch):
    """The saves of a learner's process, until the test ends."""
    plain = torch.serialization._open_zipfile_writer
    monkeypatch.setattr(torch.serialization, "_open_zipfile_writer", plain)
    make_saves_whole.__wrapped__()


@pytest.mark.unit
@pytest.mark.usefixtures("whole")
def test_two_open_saves_leave_the_one_that_ends_last(tmp_path):
    path = tmp_path / "model.pt"

    class SavesMeanwhile:
        def __reduce__(self):
            torch.save([torch.ones(100_000)], path)
            assert torch.load(path)[0].sum() == 100_000
            return set, ()

    torch.save([torch.zeros(10), SavesMeanwhile()], path)
    assert torch.load(path)[0].equal(torch.zeros(10))
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.unit
@pytest.mark.usefixtures("whole")
def test_a_failed_save_keeps_the_file_and_the_next_clears_what_a_kill_has_left(tmp_path):
    path = tmp_path / "model.pt"
    torch.save(1, path)
    with pytest.raises(TypeError, match="pickle"):
        torch.save((own for own in ()), path)
    assert torch.load(path) == 1
    killed, busy = (tmp_path / f"model.pt.{digit * 8}.partial" for digit in "01")
    killed.touch()
    busy.touch()
    os.utime(killed, (0, time.time() - 2 * ABANDONED_S))
    torch.save(2, path)
    assert set(tmp_path.iterdir()) == {path, busy}


@pytest.mark.unit
@pytest.mark.usefixtures("whole")
def test_links_modes_handles_and_errors_are_as_in_plain_torch(tmp_path):
    path, link = tmp_path / "modèle.pt", tmp_path / "last.pt"
    torch.save(1, path)
    path.chmod(0o600)
    link.symlink_to(path)
    torch.save(2, link)
    assert link.is_symlink() and torch.load(path) == 2 and path.stat().st_mode & 0o777 == 0o600
    with tempfile.NamedTemporaryFile(dir=tmp_path) as file:
        torch.save(3, file.name)
        assert torch.load(file) == 3
    torch.save(4, longest := tmp_path / ("n" * 255))
    assert torch.load(longest) == 4
    with pytest.raises(RuntimeError, match="does not exist"):
        torch.save(5, tmp_path / "missing" / "model.pt")


@pytest.mark.unit
def test_hugging_faces_checkpoint_is_synced_while_another_rank_renames(tmp_path, monkeypatch):
    from dd_lightning.learner.loops import huggingface_checkpoints

    (folder := tmp_path / "checkpoint-5").mkdir()
    (folder / "optimizer.pt").touch()
    (folder / "rng_state_1.pth.9c788c28.partial").touch()
    synced = []
    monkeypatch.setattr(huggingface_checkpoints, "sync_folder", synced.append)
    huggingface_checkpoints.force_to_disk(tmp_path, 5)
    assert synced == [folder / "optimizer.pt", folder, tmp_path]


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.patient
def test_two_learners_save_and_load_one_path_after_their_training(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "dd_lightning.cli", "run", "--learners", "2", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0 and "Traceback" not in done.stdout + done.stderr
    assert len(list(tmp_path.glob("read-*"))) == 2
