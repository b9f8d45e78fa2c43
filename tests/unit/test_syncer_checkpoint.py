"""Syncer checkpoints: resuming is exact, torn files are passed over, the digest is as defined."""

from __future__ import annotations

import hashlib
import os
import threading
import types
from pathlib import Path
from queue import SimpleQueue

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule

from dd_lightning.protocol.actions import WriteCheckpoint
from dd_lightning.stored.checkpoint import STATE_KEY
from dd_lightning.syncer.checkpoints import CheckpointWriter, note_last_cut, remove_unfinished
from dd_lightning.syncer.folder import RunLock, RunLocked, list_checkpoints, newest_checkpoint
from dd_lightning.syncer.module import RoundStream, SyncerModule
from dd_lightning.syncer.parts import newest_whole
from dd_lightning.syncer.run import make_trainer
from dd_lightning.theta import load_parameters, parameters_sha256, read_checkpoint
from tests.saved_states import checkpoint_of
from tests.syncer_jobs import (
    config_of,
    contribution,
    job,
    layout_of,
    module_of,
    module_with,
    values_of,
)

pytestmark = pytest.mark.unit
WAIT_S = 60.0
OUTER = {"lr": 0.7, "momentum": 0.9}


def merge_job(module, version):
    """A merge of every second fragment, whose values do not depend on Θ."""
    fragment = version % 2
    names = layout_of(module.config).fragments[fragment]
    values = {n: v for n, v in values_of(version).items() if n in names}
    held = contribution("0", fragment, values, base=(1, 0))
    return job(fragment, (1, version), held)


def write_job(merges):
    saved = checkpoint_of(epoch=1, merges=merges, tokens_merged=10.0 * merges)
    return WriteCheckpoint(saved[STATE_KEY]["core"])


def run(folder: Path, module: SyncerModule, jobs, ckpt=None, keep=3, check=lambda: None):
    """Fit on these jobs; returns the trainer and the files that were reported. Like the core, it
    hands out no checkpoint before the one before it is there."""
    told: SimpleQueue = SimpleQueue()
    writer = CheckpointWriter(folder, keep, check, told.put)
    stream, saved = RoundStream(), []

    def feed() -> None:
        for one in jobs:
            stream.put(one)
            if isinstance(one, WriteCheckpoint) and (result := told.get(timeout=WAIT_S)):
                saved.append(result.file)
        stream.end()

    feeder = threading.Thread(target=feed)
    feeder.start()
    trainer = make_trainer(folder, [writer])
    try:
        trainer.fit(module, stream, ckpt_path=ckpt)
    finally:
        told.put(None)  # for a feeder that waits for what training did not come to
        feeder.join(WAIT_S)
    return trainer, saved


def fresh() -> SyncerModule:
    return module_of(config_of(outer=OUTER))


def test_resumed_equals_uninterrupted_bitwise(tmp_path) -> None:
    whole = fresh()
    run(tmp_path / "a", whole, [merge_job(whole, v) for v in range(1, 9)])
    first = fresh()
    (tmp_path / "b").mkdir()
    jobs = [merge_job(first, v) for v in range(1, 5)]
    _, saved = run(tmp_path / "b", first, [*jobs, write_job(4), merge_job(first, 5)])
    assert saved == ["step-1-4.ckpt"]
    path = newest_whole(tmp_path / "b")
    found = read_checkpoint(path)
    versions = [tuple(version) for version in found.state["versions"]]
    second = module_with(found.layout, found.values, fresh().config, versions)
    jobs = [merge_job(second, v) for v in range(5, 9)]
    trainer, _ = run(tmp_path / "b", second, jobs, ckpt=path)
    assert trainer.global_step == 8
    for name, value in whole.state_dict().items():
        assert torch.equal(second.state_dict()[name], value)


def test_a_checkpoint_holds_plain_values_and_the_learners_names(tmp_path) -> None:
    module = fresh()
    run(tmp_path, module, [write_job(0)])
    loaded = torch.load(tmp_path / "step-1-0.ckpt", weights_only=True)
    assert set(loaded["state_dict"]) == set(values_of(0))
    assert loaded[STATE_KEY]["core"]["merges"] == 0
    found = read_checkpoint(tmp_path / "step-1-0.ckpt")
    assert found.layout == layout_of(module.config)
    assert sorted(found.buffers) == ["norm.running_mean", "norm.running_var"]
    for name, value in load_parameters(tmp_path / "step-1-0.ckpt").items():
        assert torch.equal(value, values_of(0)[name])


def test_a_learners_module_loads_a_checkpoint(tmp_path) -> None:
    class Task(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = torch.nn.ModuleList([torch.nn.Linear(6, 8)])
            self.net.embed = torch.nn.Embedding(7, 3)
            self.half = torch.nn.Linear(4, 5, bias=False)
            self.norm = torch.nn.Module()
            self.norm.register_buffer("running_mean", torch.zeros(3))
            self.norm.register_buffer("running_var", torch.ones(3))

    run(tmp_path, fresh(), [write_job(0)])
    task = Task.load_from_checkpoint(tmp_path / "step-1-0.ckpt")
    assert torch.equal(task.net[0].weight, values_of(0)["net.0.weight"])


def test_the_newest_few_and_version_0_are_kept(tmp_path) -> None:
    module = fresh()
    jobs = [write_job(0)]
    for version in range(1, 6):
        jobs += [merge_job(module, version), write_job(version)]
    run(tmp_path, module, jobs, keep=2)
    names = [path.name for path in list_checkpoints(tmp_path)]
    assert names == ["step-1-5.ckpt", "step-1-4.ckpt", "step-1-0.ckpt"]


def test_a_torn_checkpoint_is_passed_over(tmp_path) -> None:
    module = fresh()
    run(tmp_path, module, [write_job(0), merge_job(module, 1), write_job(1)])
    newest = tmp_path / "step-1-1.ckpt"
    whole = newest.read_bytes()
    newest.write_bytes(whole[: len(whole) // 2])
    assert newest_checkpoint(tmp_path).name == "step-1-0.ckpt"
    place = whole.index(module.state_dict()["net.0.weight"].numpy().tobytes())
    newest.write_bytes(whole[:place] + bytes(8) + whole[place + 8 :])
    assert newest_whole(tmp_path).name == "step-1-0.ckpt"
    with pytest.raises(ValueError, match="a file that a syncer wrote"):
        read_checkpoint(tmp_path / "step-1-7.ckpt")


def test_a_user_callbacks_checkpoint_is_nothing_to_resume_from(tmp_path) -> None:
    module = fresh()
    trainer, _ = run(tmp_path, module, [merge_job(module, 1)])
    trainer.save_checkpoint(tmp_path / "own.ckpt")
    with pytest.raises(ValueError, match="a file that a syncer wrote"):
        read_checkpoint(tmp_path / "own.ckpt")


def test_epochs_sort_before_merges(tmp_path) -> None:
    for name in ("step-2-3.ckpt", "step-1-40.ckpt", "step-2-10.ckpt", "other.ckpt"):
        (tmp_path / name).touch()
    names = [path.name for path in list_checkpoints(tmp_path)]
    assert names == ["step-2-10.ckpt", "step-2-3.ckpt", "step-1-40.ckpt"]


def test_sha256_is_over_the_raw_float32_in_name_order() -> None:
    tensors = {"b.w": torch.arange(6.0).view(2, 3).t(), "a": torch.tensor(1.5), "c": torch.empty(0)}
    raw = np.float32(1.5).tobytes() + np.arange(6, dtype="<f4").reshape(2, 3).T.tobytes(order="C")
    assert parameters_sha256(tensors) == hashlib.sha256(raw).hexdigest()


def test_the_lock_refuses_a_second_syncer_and_epochs_grow(tmp_path) -> None:
    first = RunLock(tmp_path / "syncer")
    assert first.epoch == 1
    with pytest.raises(RunLocked, match="whose syncer is running"):
        RunLock(tmp_path / "syncer")
    first.check()
    first.release()
    second = RunLock(tmp_path / "syncer")
    assert second.epoch == 2
    with pytest.raises(RuntimeError, match="epoch 2 of this run has started"):
        first.check()
    second.release()


def test_no_checkpoint_is_written_after_a_takeover(tmp_path) -> None:
    def taken_over() -> None:
        raise RuntimeError("epoch 2 of this run has started")

    with pytest.raises(RuntimeError, match="epoch 2"):
        run(tmp_path, fresh(), [write_job(0)], check=taken_over)
    assert list_checkpoints(tmp_path) == []


def test_what_a_killed_syncer_left_half_written_is_removed(tmp_path) -> None:
    """In a container every start has the same pid."""
    (tmp_path / f"step-1-7.ckpt.{os.getpid()}.partial").write_bytes(b"half")
    assert remove_unfinished(tmp_path) == 0
    assert list(tmp_path.iterdir()) == []


def test_no_cut_has_the_number_of_one_that_came_to_nothing(tmp_path) -> None:
    note_last_cut(tmp_path, 3)
    assert remove_unfinished(tmp_path) == remove_unfinished(tmp_path) == 3


def test_a_resumed_run_may_have_another_outer_rate(tmp_path) -> None:
    first = fresh()
    run(tmp_path, first, [merge_job(first, 1), write_job(1)])
    path = newest_checkpoint(tmp_path)
    found = read_checkpoint(path)
    config = config_of(outer={"lr": 0.1, "momentum": 0.0})
    versions = [tuple(version) for version in found.state["versions"]]
    second = module_with(found.layout, found.values, config, versions)
    trainer, _ = run(tmp_path, second, [merge_job(second, 2)], ckpt=path)
    (group,) = trainer.optimizers[0].param_groups
    assert (group["lr"], group["momentum"], group["nesterov"]) == (0.1, 0.0, False)


@pytest.mark.parametrize("cut", [{}, {"cut": {"id": "c1"}}])
def test_the_writer_survives_a_folder_that_vanishes(tmp_path, cut) -> None:
    lock, told = RunLock(tmp_path / "syncer"), SimpleQueue()
    writer = CheckpointWriter(tmp_path / "syncer", 3, lock.check, told.put)
    (tmp_path / "syncer").rename(tmp_path / "away")
    writer.on_train_batch_end(None, None, None, WriteCheckpoint(write_job(1).state | cut), 0)
    lock.release()
    assert "Bring the run's folder back" in told.get_nowait().refused


def test_a_full_disk_keeps_the_first_and_the_newest_whole_checkpoint(tmp_path) -> None:
    for merges in range(4):
        torch.save({}, tmp_path / f"step-1-{merges}.ckpt")
    (tmp_path / "step-1-3.ckpt").write_bytes(b"torn")
    trainer = types.SimpleNamespace(save_checkpoint=lambda *_, **__: None)
    writer = CheckpointWriter(tmp_path, 3, lambda: None, print)
    writer.on_train_batch_end(trainer, None, None, WriteCheckpoint(write_job(4).state, True), 0)
    assert sorted(path.name[-6] for path in tmp_path.iterdir()) == ["0", "2", "3"]
