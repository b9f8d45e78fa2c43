"""The syncer's checkpoints: written whole or not at all. `dd_lightning/theta.py` reads them.

`step-<epoch>-<merges>.ckpt` holds Θ under the learners' names, outer optimizer, loops and callbacks
(Lightning's), and under `STATE_KEY` the core's state, configuration, layout and versions: plain
values and tensors, so `weights_only=True` loads it.

`cuts/<id>.ckpt` is such a file whose state has a `cut`. `cuts/<id>.json`, written last, lists the
learners' files; without it the cut does not exist. A syncer that is killed while one is taken loses
that cut and nothing else.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import re
import struct
import threading
import zipfile
import zlib
from collections import ChainMap, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.plugins.io import TorchCheckpointIO
from lightning_utilities.core.apply_func import apply_to_collection
from torch import Tensor, UntypedStorage
from torch.utils import serialization

from dd_lightning.checksums import sealed
from dd_lightning.crash_points import reach
from dd_lightning.files import PARTIAL, copy_atomically, replacing, write_atomically
from dd_lightning.protocol.actions import CutDone, WriteCheckpoint
from dd_lightning.stored.checkpoint import load_checkpoint
from dd_lightning.syncer.folder import (
    CUT_NAME,
    CUTS,
    LAST_CUT,
    Disk,
    cut_file,
    list_checkpoints,
    newest_checkpoint,
    number_of,
    read_manifest,
)
from dd_lightning.syncer.history import CheckpointInfo, read_history, thinned
from dd_lightning.theta import SyncerCheckpoint, read_checkpoint

log = logging.getLogger(__name__)
FREE_BYTES = 1 << 28  # so much of a checkpoint may be in memory twice, however small a fragment is
MOST_TWICE = 2  # fragments of a larger model, with their optimizer's state
_PLAIN = {str, int, float, bool, type(None)}
_SETTING = threading.Lock()  # one of torch's, for the whole process
_UNFINISHED = re.compile(r"step-\d+-\d+\.ckpt\..*")


# --------------------------------------------------------------------- writing


def _each_tensor(value: Any, change: Callable[[Tensor], Any]) -> Any:
    """As `apply_to_collection`, which takes seconds for the layout of a model of many tensors."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind in (list, tuple):
        return kind(
            [item if type(item) in _PLAIN else _each_tensor(item, change) for item in value]
        )
    if kind in (dict, OrderedDict):
        return kind(zip(value, _each_tensor(list(value.values()), change), strict=True))
    return apply_to_collection(value, Tensor, change)


class Unwritten:
    """A checkpoint on its way into its file.

    `torch.save` writes into this object, which keeps what is small and leaves room for the tensors;
    `put_into` fills a file. Tensors are let go one by one, as they are written. Those that somebody
    has copied meanwhile, so as to change the copy, come first.
    """

    def __init__(self, checkpoint: Mapping[str, Any]) -> None:
        self._left: dict[int, UntypedStorage] = {}  # of tensors, by where their memory begins
        self._places: dict[int, int] = {}  # theirs in the file, by the same
        self._first: deque[int] = deque()
        self._needed: set[int] = set()  # all that were ever among the first
        self._small: list[tuple[int, bytes]] = []  # place in the file, and what belongs there
        self._end = 0
        _each_tensor(checkpoint, self._add)
        self.num_bytes = sum(storage.nbytes() for storage in self._left.values())

    def _add(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage.nbytes():
            self._left[storage.data_ptr()] = storage

    def needs(self, tensor: Tensor) -> bool:
        """Whether it must not be changed yet; it is written next."""
        begin = tensor.untyped_storage().data_ptr()
        if begin not in self._left:
            return False
        self._first.append(begin)
        self._needed.add(begin)
        return True

    @property
    def tensors_left(self) -> int:
        """How many tensors are not in the file yet."""
        return len(self._left)

    def in_the_way(self) -> dict[int, int]:
        """Bytes of those that it `needs` and has not written yet, by where their memory begins."""
        left = {begin: self._left.get(begin) for begin in self._needed}
        return {begin: storage.nbytes() for begin, storage in left.items() if storage is not None}

    def write(self, data: memoryview) -> int:
        """For `torch.save`."""
        begin = np.frombuffer(data, np.uint8).ctypes.data
        storage = self._left.get(begin)
        if storage is not None and storage.nbytes() == data.nbytes:
            self._places[begin] = self._end
        else:
            self._small.append((self._end, bytes(data)))
        self._end += data.nbytes
        return data.nbytes

    def flush(self) -> None:
        """For `torch.save`."""

    def put_into(self, file: BinaryIO) -> dict[int, int]:
        """Write all of it; returns the tensors' checksums by place. Raises OSError."""
        for place, data in self._small:
            file.seek(place)
            file.write(data)
        file.flush()
        reach("checkpoint.half_written")
        checksums = {}
        while self._left:
            begin = self._first.popleft() if self._first else next(iter(self._left))
            if begin in self._left and begin in self._places:  # else it is in the file already
                place = self._places[begin]
                tensor = memoryview(
                    torch.empty(0, dtype=torch.uint8).set_(self._left[begin]).numpy()
                )
                file.seek(place)
                file.write(tensor)
                checksums[place] = zlib.crc32(tensor)
                del tensor  # and with the next line its memory
            self._left.pop(begin, None)
        return checksums


class BackgroundCheckpointIO(TorchCheckpointIO):
    """Writes in a thread to a temporary name, forces it to the disk, then renames it.

    A crash loses the checkpoint that is being written, never one that was there before. No copy of
    the model is taken: whoever is going to change a tensor calls `move_away` first, which copies it
    if need be, or waits for the disk. (Lightning's own `AsyncCheckpointIO` copies all, queues any
    number of writes, and raises what goes wrong in the next save: a full disk would end the run.)

    Args:
        before_rename: called in that thread when the file is whole and on the disk under its
            temporary name. What it raises keeps the file from coming to be.
        wait_while: waits while what it is given is true; returns False if it gave up on the disk.
    """

    def __init__(
        self,
        disk: Disk | None = None,
        before_rename: Callable[[], None] = lambda: None,
        wait_while: Callable[[Callable[[], bool]], bool] = lambda _: False,
    ) -> None:
        super().__init__()
        self._disk = disk or Disk()
        self._before_rename = before_rename
        self._wait_while = wait_while
        self._writes: list[Unwritten] = []  # that go on
        self._awaited: set[Unwritten] = set()  # of these, all that were not waited for in vain

    def move_away(self, changed: Iterable[Tensor], replaced: Iterable[Tensor] = ()) -> None:
        """Give those that are being written memory of their own, with the same values.

        Where more than `MOST_TWICE` times as much would be in memory twice, the disk is waited for
        first; but not again for a write that has hung.

        Args:
            replaced: nobody else will need their memory, so they are written soon too.
        """
        writes = list(self._writes)
        if not writes:
            return

        def unwritten(tensors: Iterable[Tensor]) -> list[Tensor]:
            return [one for one in tensors if any([w.needs(one) for w in writes])]  # all are told

        changed = list(changed)
        most = max(FREE_BYTES, MOST_TWICE * sum(tensor.nbytes for tensor in changed))
        must_wait = unwritten([*changed, *replaced]) and self._bytes_in_the_way() > most
        if must_wait and not self._wait_while(lambda: self._bytes_in_the_way() > most):
            self._awaited.clear()
        for tensor in unwritten(changed):
            tensor.data = tensor.detach().clone()

    def tensors_left(self) -> int:
        """Return how many tensors are still to be written; from any thread."""
        return sum(write.tensors_left for write in list(self._writes))

    def _bytes_in_the_way(self) -> int:
        """Two writes may share a tensor."""
        return sum(ChainMap(*[write.in_the_way() for write in list(self._awaited)]).values())

    def save_checkpoint(
        self,
        checkpoint: dict[str, Any],
        path: str | os.PathLike,
        storage_options: Callable[[BaseException | None, int], None] | None = None,
    ) -> None:
        """Begin to write.

        Args:
            storage_options: called in the writing thread at the end, with what went wrong, or None,
                and the bytes of the tensors. Without it this is Lightning's own way to save.
        """
        if storage_options is None:
            super().save_checkpoint(checkpoint, path)
            return
        shared = _each_tensor(checkpoint, Tensor.detach)
        unwritten = Unwritten(shared)
        num_bytes = unwritten.num_bytes
        self._writes.append(unwritten)
        self._awaited.add(unwritten)
        reach("checkpoint.begun")

        def write() -> None:
            error: BaseException | None = None
            try:
                self._write(shared, Path(path), unwritten)
            except BaseException as raised:  # whoever is told decides what it means for the run
                error = raised
            self._writes.remove(unwritten)
            self._awaited.discard(unwritten)
            storage_options(error, num_bytes)

        self._disk.write_beside(write)

    def load_checkpoint(self, path: Any, *_: Any, **__: Any) -> dict[str, Any]:
        """Θ stays in the file until it is copied into place, so that it is in memory once."""
        found = load_checkpoint(Path(path))
        states = _each_tensor(found["optimizer_states"], Tensor.clone)
        return found | {"optimizer_states": states}

    def _write(self, checkpoint: dict[str, Any], path: Path, unwritten: Unwritten) -> None:
        """In one rename; what fails leaves nothing behind. Raises OSError."""

        def on_disk() -> None:
            self._disk.check()
            self._before_rename()
            reach("checkpoint.synced")

        with replacing(path, before_rename=on_disk) as file:
            # else torch would read all tensors for their checksums before it writes the first
            with _SETTING, serialization.config.patch("save.compute_crc32", False):
                torch.save(checkpoint, unwritten)
            checkpoint.clear()  # the tensors are let go one by one
            checksums = unwritten.put_into(file)
            file.flush()
            _put_checksums(Path(file.name), checksums)
            reach("checkpoint.written")
        reach("checkpoint.renamed")


def _put_checksums(path: Path, checksums: dict[int, int]) -> None:
    """Into a file of `torch.save`, a ZIP archive, which has them after each record and in its
    directory at the end.

    Args:
        checksums: those that are known, by where the record's data begins.
    """
    with zipfile.ZipFile(path) as archive:
        records, entry = archive.infolist(), archive.start_dir
    with open(path, "r+b") as file:
        for record in records:
            file.seek(record.header_offset + 26)
            begin = record.header_offset + 30 + sum(struct.unpack("<HH", file.read(4)))
            if begin not in checksums:  # a small one
                file.seek(begin)
                checksums[begin] = zlib.crc32(file.read(record.file_size))
            for place in (entry + 16, begin + record.file_size + 4):
                file.seek(place)
                file.write(struct.pack("<I", checksums[begin]))
            file.seek(entry + 28)
            entry += 46 + sum(struct.unpack("<HHH", file.read(6)))


# --------------------------------------------------------------------- consistent cuts


def cut_of(job: WriteCheckpoint) -> str:
    """The cut that a checkpoint is the syncer's record of, "" for an ordinary one."""
    return job.state.get("cut", {}).get("id", "")


def note_last_cut(folder: Path, number: int) -> None:
    """Before learners hear of it: they know a cut by its number, so none comes twice. Raises
    OSError."""
    write_atomically(folder / LAST_CUT, str(number))


def remove_unfinished(folder: Path) -> int:
    """Delete what earlier starts of the syncer left half written: checkpoints, and the files of
    cuts that came to nothing. Returns the number of the last cut, or 0."""
    for path in folder.glob(f"step-*{PARTIAL}"):
        if _UNFINISHED.fullmatch(path.name):  # and so not of an export beside it
            path.unlink()
    last_cut = folder / LAST_CUT
    text = last_cut.read_bytes() if last_cut.exists() else b""
    last = int(text) if text.isdigit() else 0  # else the cuts' own files tell it
    for path in (folder / CUTS).glob("*"):
        is_partial = path.name.endswith(PARTIAL)
        found = (CUT_NAME.match if is_partial else CUT_NAME.fullmatch)(path.name)
        if found is None:
            continue
        last = max(last, int(found[1]))
        if is_partial or not path.with_suffix(".json").exists():
            path.unlink()
    return last


def read_cut(folder: Path, cut: str) -> SyncerCheckpoint:
    """The syncer's record of a cut, with those learners only whose files exist.

    Raises:
        ValueError: there is no such cut, or its file is none of a syncer.
    """
    learners = read_manifest(folder, cut)["learners"]
    found = read_checkpoint(folder / cut_file(cut))
    record = found.state["core"]["cut"]
    record["learners"] = {n: row for n, row in record["learners"].items() if n in learners}
    return found


def adopt(folder: Path, restored: SyncerCheckpoint, epoch: int) -> None:
    """From now on `--resume` goes on from the cut, not from what was there after it."""
    target = folder / f"step-{epoch}-{restored.state['core']['merges']}.ckpt"
    copy_atomically(restored.path, target, link=True)


def write_manifest(folder: Path, done: CutDone) -> dict[str, Any]:
    """The list of a cut's files, on the disk before anyone hears of it. Raises OSError."""
    learners: Mapping[str, Any] = done.manifest["learners"]
    own = str((folder / cut_file(done.cut)).absolute())
    files = [own, *(row["file"] for _, row in sorted(learners.items()))]
    manifest = done.manifest | {"files": files, "complete": True}
    path = folder / CUTS / f"{done.cut}.json"
    write_atomically(path, sealed(json.dumps(manifest, indent=1).encode()))
    return manifest


# --------------------------------------------------------------------- what the core asks for


class PartError(OSError):
    """A further syncer's part of a checkpoint is missing; `strerror` says why."""


@dataclass(frozen=True, slots=True)
class Saved:
    """A checkpoint is on disk under `file` (its name in the folder); or `error` says why not, and
    nothing of it is left there."""

    job: WriteCheckpoint
    file: str
    num_bytes: int  # of its tensors
    error: BaseException | None = None
    free_bytes: int | None = 0  # that the disk had then; None: it does not say
    history: list[CheckpointInfo] | None = None  # what the folder holds now, if that is known

    @property
    def is_disk_full(self) -> bool:
        """Whether it failed for want of space."""
        return getattr(self.error, "errno", None) in (errno.ENOSPC, errno.EDQUOT)

    @property
    def refused(self) -> str:
        """What the disk said and what to do, without the path: the tape names no folders. "" if it
        is saved."""
        if self.error is None:
            return ""
        said = getattr(self.error, "strerror", None) or str(self.error)
        if isinstance(self.error, PartError):
            return f"a part of the model is missing, since {said.rstrip('.')}."
        if isinstance(self.error, FileNotFoundError) or self.free_bytes is None:
            return f"{self.file} cannot be written ({said}). Bring the run's folder back."
        return (
            f"{self.file} was refused by the disk ({said}); it needs {self.num_bytes / 2**20:.1f} "
            f"MiB, and {self.free_bytes / 2**20:.1f} MiB are free. Free space in the run's folder."
        )


class CheckpointWriter(Callback):
    """Saves after the step of a WriteCheckpoint job, and thins out the older ones.

    Merges go on while `BackgroundCheckpointIO` writes Θ as it was then. An ordinary checkpoint and
    that of a cut may be written at the same time.

    Args:
        folder: the run's `syncer/`.
        keep: newest checkpoints kept; the one of version 0 is kept beside them, since the
            evaluator measures the run's first loss on it.
        check: raises when another syncer has taken the run over.
        deliver: called (in the writing thread) with what became of each.
        older: how many more are kept, as `thinned` chooses them.
    """

    def __init__(
        self,
        folder: Path,
        keep: int,
        check: Callable[[], None],
        deliver: Callable[[Saved], None],
        disk: Disk | None = None,
        older: int = 0,
    ) -> None:
        self._disk = disk or Disk()
        self._folder, self._keep, self._older = folder, keep, older
        self._check, self._deliver = check, deliver

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Begin to write."""
        if not isinstance(batch, WriteCheckpoint):
            return
        file = f"step-{batch.state['epoch']}-{batch.state['merges']}.ckpt"
        if cut := cut_of(batch):
            file = cut_file(cut)
        try:
            self._check()
            reach("checkpoint.asked")
            if cut:
                (self._folder / CUTS).mkdir(exist_ok=True)
            if batch.free_room:
                self._free_room()
        except OSError as error:
            self._written(batch, file, error, 0)
            return
        trainer.save_checkpoint(
            self._path(batch, file),
            weights_only=False,
            storage_options=partial(self._written, batch, file),
        )

    def _path(self, job: WriteCheckpoint, file: str) -> Path:
        return self._folder / file

    def _written(
        self, job: WriteCheckpoint, file: str, error: BaseException | None, num_bytes: int
    ) -> None:
        if error is not None:
            try:
                free_bytes = self._disk.free_bytes(self._folder)
            except OSError:
                free_bytes = None
            self._deliver(Saved(job, file, num_bytes, error, free_bytes))
            return
        history = None
        try:
            history = self._thin(self._keep, self._older)
        except OSError as refused:  # space is lost, no work
            log.warning("an old checkpoint could not be removed: %s", refused)
        self._deliver(Saved(job, file, num_bytes, history=history))

    def _free_room(self) -> None:
        """Keep the newest whole one, and half of the history; the next refusal halves it again."""
        found, newest = list_checkpoints(self._folder), newest_checkpoint(self._folder)
        if newest in found:
            history = read_history(self._folder)
            older = len(thinned(history, 1, self._older)) - len(thinned(history, 1, 0))
            self._thin(found.index(newest) + 1, older // 2)

    def _thin(self, keep: int, older: int) -> list[CheckpointInfo]:
        found = list_checkpoints(self._folder)
        kept = thinned(read_history(self._folder), keep, older)
        names = {one.file for one in kept}
        for path in found[keep:]:
            if path.name not in names and number_of(path)[1] > 0:
                path.unlink(missing_ok=True)
                reach("checkpoint.removed_old")
        return kept
