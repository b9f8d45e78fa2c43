"""Checkpoints beside the merges: what they hold, their memory, what a full disk does to them."""

from __future__ import annotations

import errno
import io
import threading
import zipfile
from pathlib import Path
from queue import SimpleQueue

import numpy as np
import pytest
import torch

from dd_lightning.protocol.actions import Merge, WriteCheckpoint
from dd_lightning.syncer.checkpoints import BackgroundCheckpointIO, CheckpointWriter, Unwritten
from dd_lightning.syncer.folder import Disk, list_checkpoints
from dd_lightning.syncer.module import RoundStream
from dd_lightning.syncer.run import make_trainer
from dd_lightning.theta import parameters_sha256, read_checkpoint, stored_extra
from tests.file_limits import limiter
from tests.scripted_core import ScriptedCore
from tests.syncer_jobs import config_of, contribution, job, layout_of, module_of, values_of

pytestmark = pytest.mark.unit
WAIT_S = 60.0
MIB = 1 << 20


def merges(config, *versions: int) -> list[Merge]:
    """One of each of these versions, fragments in turn."""
    jobs = []
    for version in versions:
        names = layout_of(config).fragments[version % 2]
        values = {n: v for n, v in values_of(version).items() if n in names}
        jobs.append(job(version % 2, (1, version), contribution("0", version % 2, values)))
    return jobs


def write(number: int) -> WriteCheckpoint:
    return WriteCheckpoint(ScriptedCore(1).core.state() | {"merges": number})


def stream_of(*jobs) -> RoundStream:
    stream = RoundStream()
    for one in jobs:
        stream.put(one)
    stream.end()
    return stream


@pytest.fixture
def small_files(request):
    """No file of this process may grow beyond so many bytes, as on a disk with so many left."""
    return limiter(request)


class LateDisk(Disk):
    """Begins to write only when told to."""

    def write_beside(self, write) -> None:
        self.write = write


def test_merges_go_on_while_a_slow_disk_takes_theta_as_it_was(tmp_path) -> None:
    disk = LateDisk()
    io = BackgroundCheckpointIO(disk)
    config = config_of(outer={"lr": 0.7, "momentum": 0.9})
    module = module_of(config, before_change=io.move_away)
    digests, told = {}, SimpleQueue()

    def merged(one) -> None:
        digests[one.job.version[1]] = parameters_sha256(dict(module.theta.named_parameters()))

    module._deliver = merged
    writer = CheckpointWriter(tmp_path, 3, lambda: None, told.put)
    jobs = [*merges(module.config, 1, 2), write(2), *merges(module.config, 3, 4)]
    # `fit` returns: it did the merges after the checkpoint although the disk has not
    trainer = make_trainer(tmp_path, [writer], io)
    trainer.fit(module, stream_of(*jobs))
    assert sorted(digests) == [1, 2, 3, 4] and told.empty() and list_checkpoints(tmp_path) == []
    begins = [parameter.data_ptr() for parameter in module.parameters()]
    disk.write()
    saved = told.get(timeout=WAIT_S)
    assert (saved.job, saved.file, saved.error) == (jobs[2], "step-1-2.ckpt", None)
    found = read_checkpoint(tmp_path / saved.file)
    assert parameters_sha256(found.parameters) == digests[2] != digests[4]
    (written,) = torch.load(tmp_path / saved.file, weights_only=True)["optimizer_states"]
    (now,) = (optimizer.state_dict() for optimizer in trainer.optimizers)
    assert written["state"].keys() == now["state"].keys()
    for index, momentum in written["state"].items():
        assert not torch.equal(momentum["momentum_buffer"], now["state"][index]["momentum_buffer"])
    io.move_away(module.parameters())  # the write is over: everything stays in place
    assert [parameter.data_ptr() for parameter in module.parameters()] == begins


def test_a_write_in_the_background_takes_no_copy_of_the_tensors(tmp_path) -> None:
    state = {f"w{i}": torch.full((6 * MIB,), float(i)) for i in range(2)}  # 48 MiB
    size = sum(tensor.nbytes for tensor in state.values())
    told: SimpleQueue = SimpleQueue()
    Path("/proc/self/clear_refs").write_text("5")  # the peak of resident memory starts anew
    before = resident()
    BackgroundCheckpointIO().save_checkpoint(
        {"state_dict": state}, tmp_path / "a.ckpt", lambda *a: told.put(a)
    )
    assert told.get(timeout=WAIT_S) == (None, size)
    grown = resident("VmHWM") - before
    assert grown < 0.3 * size
    assert torch.equal(torch.load(tmp_path / "a.ckpt", weights_only=True)["state_dict"]["w1"],
                       state["w1"])  # fmt: skip


def test_a_resume_leaves_theta_in_the_file_until_it_is_used(tmp_path) -> None:
    theta = torch.ones(12 * MIB)
    torch.save({"state_dict": {"w": theta}, "optimizer_states": []}, tmp_path / "a.ckpt")
    before = resident("RssAnon")
    found = BackgroundCheckpointIO().load_checkpoint(tmp_path / "a.ckpt")
    assert torch.equal(found["state_dict"]["w"], theta)
    assert resident("RssAnon") - before < 0.3 * theta.nbytes


class Slow(io.BytesIO):
    """Calls `after` when a tensor has been written."""

    def __init__(self, after) -> None:
        super().__init__()
        self.after, self.order = after, []

    def write(self, data) -> int:
        count = super().write(data)
        self.order.append(float(np.frombuffer(data, np.float32)[0]))
        self.after(len(self.order))
        return count


def test_only_what_is_not_written_yet_is_copied_and_then_comes_first() -> None:
    tensors = [torch.full((1000,), float(i)) for i in range(4)]
    io, unwritten = BackgroundCheckpointIO(), Unwritten({"all": tensors})
    io._writes.append(unwritten)
    begins = [one.data_ptr() for one in tensors]
    for one in tensors:
        unwritten.write(memoryview(one.numpy()).cast("B"))

    def change(written: int) -> None:
        if written == 2:
            io.move_away([tensors[0], tensors[3]])
            tensors[0].zero_()
            tensors[3].zero_()

    file = Slow(change)
    unwritten.put_into(file)
    assert file.order == [0.0, 1.0, 3.0, 2.0]
    found = np.frombuffer(file.getvalue(), np.float32)
    assert found.tolist() == [float(i) for i in range(4) for _ in range(1000)]
    assert [one.data_ptr() == b for one, b in zip(tensors, begins, strict=True)] == [
        True, True, True, False,
    ]  # fmt: skip


def test_at_most_two_fragments_are_copied_before_the_disk_is_waited_for(monkeypatch, tmp_path):
    monkeypatch.setattr("dd_lightning.syncer.checkpoints.FREE_BYTES", 0)
    disk, tensors, waits = LateDisk(), [torch.zeros(1000) for _ in range(5)], []

    def wait_while(is_behind) -> bool:
        waits.append(is_behind())
        disk.write()
        return not is_behind()

    io = BackgroundCheckpointIO(disk, wait_while=wait_while)
    io.save_checkpoint({"all": tensors}, tmp_path / "a.ckpt", lambda *_: None)
    begins = [one.data_ptr() for one in tensors]
    for one in tensors:
        io.move_away([one])
        one.fill_(1.0)
    copied = [one.data_ptr() != begin for one, begin in zip(tensors, begins, strict=True)]
    assert (copied, waits) == ([True, True, False, False, False], [True])
    assert not any(one.any() for one in torch.load(tmp_path / "a.ckpt")["all"])


def test_a_file_is_whole_where_torch_has_written_the_tensors_itself(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(Unwritten, "_add", lambda *_: None)
    path, state, told = tmp_path / "a.ckpt", {"w": torch.arange(1000.0)}, SimpleQueue()
    BackgroundCheckpointIO().save_checkpoint({"state_dict": state}, path, lambda *a: told.put(a))
    assert told.get(timeout=WAIT_S)[0] is None
    assert zipfile.ZipFile(path).testzip() is None
    assert torch.equal(torch.load(path, weights_only=True)["state_dict"]["w"], state["w"])


def resident(field: str = "VmRSS") -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) * 1024


def test_a_full_disk_leaves_nothing_behind_and_says_what_is_needed(tmp_path, small_files) -> None:
    module, told = module_of(config_of()), SimpleQueue()
    writer = CheckpointWriter(tmp_path, 3, lambda: None, told.put)
    small_files(4096)
    make_trainer(tmp_path, [writer]).fit(module, stream_of(write(7)))
    refused = told.get(timeout=WAIT_S)
    assert refused.error.errno == errno.EFBIG
    assert list(tmp_path.glob("step-*")) == []
    size = sum(value.nbytes for value in module.state_dict().values())
    assert refused.num_bytes == size + stored_extra([[], []]).nbytes
    said = refused.refused
    assert said.startswith("step-1-7.ckpt was refused by the disk (File too large); it needs 0.0")
    assert str(tmp_path) not in said


def test_what_forbids_the_rename_keeps_the_file_from_coming_to_be(tmp_path) -> None:
    calls, told = [], SimpleQueue()

    def taken_over_meanwhile() -> None:
        calls.append(threading.current_thread().name)
        raise RuntimeError("epoch 2 of this run has started")

    writer = CheckpointWriter(tmp_path, 3, lambda: None, told.put)
    io = BackgroundCheckpointIO(before_rename=taken_over_meanwhile)
    make_trainer(tmp_path, [writer], io).fit(module_of(config_of()), stream_of(write(3)))
    assert isinstance(told.get(timeout=WAIT_S).error, RuntimeError)
    assert list(tmp_path.glob("step-*")) == [] and calls == ["syncer-checkpoint"]
