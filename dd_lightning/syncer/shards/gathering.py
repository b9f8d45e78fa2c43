"""Makes one checkpoint of the parts that several syncers write, in the first syncer's folder.

    syncer/step-E-M.ckpt           the core's state, the first syncer's fragments, the parts' names
    syncer/parts/E-M-TOKEN.K.ckpt  the fragments of syncer K

The first of these gets its name last, so a checkpoint exists once all its parts do. A part is a
hard link to the further syncer's file where both see one disk, and else a copy. It never changes,
so whatever renames, links or rewrites a checkpoint leaves its parts alone.

One checkpoint goes through these calls of `Gathering`:

1. `expect` names the parts, and all syncers begin to write.
2. `own_written` and, for each further syncer, `collect` report one part each, in any order.
3. The last of them calls back `GatheringWriter._gathered`, which calls `commit` and `finish`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from dd_lightning.crash_points import reach
from dd_lightning.files import replacing, sync_folder
from dd_lightning.protocol.actions import WriteCheckpoint
from dd_lightning.stored.checkpoint import PARTS
from dd_lightning.syncer.checkpoints import CheckpointWriter, PartError
from dd_lightning.syncer.folder import Disk
from dd_lightning.syncer.history import CheckpointInfo, own_parts, part_names
from dd_lightning.syncer.shards.link import Link
from dd_lightning.syncer.shards.messages import PartWritten
from dd_lightning.transport.addresses import part_folder, whole_run

log = logging.getLogger(__name__)
PUSH_AGAIN_S = 5.0


def new_part_names(state: Mapping[str, Any], count: int) -> list[str]:
    """Return a name for each syncer's part of a checkpoint with this state, the first's too."""
    stem = f"{state['epoch']}-{state['merges']}-{secrets.token_hex(4)}"
    return [f"{stem}.{index}.ckpt" for index in range(count)]


def _stem(part: str) -> str:
    return part.partition(".")[0]


@dataclass(slots=True)
class _Pending:
    """A checkpoint whose parts are being written or fetched."""

    parts: list[str]  # of all syncers; `state["parts"]` of a job lacks the first syncer's
    missing: int  # parts that have not arrived
    error: BaseException | None = None
    then: Callable[[BaseException | None], None] | None = None  # known once the first's is written


class Gathering:
    """Collects the parts of one start's checkpoints. Any thread may call it.

    Args:
        folder: the first syncer's `syncer/`.
        before_rename: as in `BackgroundCheckpointIO`.
    """

    def __init__(self, folder: Path, disk: Disk, before_rename: Callable[[], None]) -> None:
        self.pieces_fetched = 0
        self._folder = folder
        self._parts = folder / PARTS
        self._disk = disk
        self._before_rename = before_rename
        # It guards the count of arrivals, and `_known`. The other fields need none: each entry of
        # `_pending` is added before its threads start, and removed after the last has ended.
        self._lock = threading.Lock()
        self._abandoned = threading.Event()
        self._pending: dict[str, _Pending] = {}  # by the stem of its parts' names
        self._being_sent: set[int] = set()
        self._parts.mkdir(exist_ok=True)
        # Only these are ever deleted, so none that is just being fetched from the mirror.
        self._known = {path.name for path in own_parts(self._parts)}
        self.remove_unused()

    def abandon(self) -> None:
        """Let no checkpoint of this start come to be any more."""
        self._abandoned.set()

    def expect(self, state: Mapping[str, Any], count: int) -> list[str]:
        """Begin a checkpoint, and return the names of the further syncers' parts."""
        parts = new_part_names(state, count)
        self._pending[_stem(parts[0])] = _Pending(parts, missing=count)
        return parts[1:]

    def own_path(self, job: WriteCheckpoint) -> Path:
        """Return where the first syncer's file waits for the parts."""
        return self._parts / self._pending[_stem(job.state["parts"][0])].parts[0]

    def collect(self, report: PartWritten, index: int, link: Link) -> None:
        """Bring a part that a further syncer has written into the folder, in the background."""

        def work() -> None:
            error = None
            try:
                if report.error:
                    raise PartError(report.errno, f"syncer {index} cannot write it: {report.error}")
                self._fetch(report.part, index, link)
            except OSError as raised:
                error = raised
            self._arrived(report.part, error)

        self._disk.write_beside(work)

    def _fetch(self, part: str, index: int, link: Link) -> None:
        count = len(self._pending[_stem(part)].parts)
        theirs = part_folder(whole_run(self._folder.parent), index, count) / "syncer" / PARTS / part
        try:
            os.link(theirs, self._parts / part)
        except OSError:  # it is on another machine or disk
            try:
                with replacing(self._parts / part) as file:
                    link.fetch(part, file, self._count_piece)
            except (ConnectionError, ValueError) as error:
                raise PartError(None, f"it has not come from syncer {index}: {error}") from error
        reach("checkpoint.part_collected")

    def _count_piece(self) -> None:
        self.pieces_fetched += 1

    def own_written(
        self,
        job: WriteCheckpoint,
        error: BaseException | None,
        then: Callable[[BaseException | None], None],
    ) -> None:
        """Record the end of the first syncer's write. `then` is called once all have ended."""
        part = job.state["parts"][0]
        self._pending[_stem(part)].then = then
        self._arrived(part, error)

    def _arrived(self, part: str, error: BaseException | None) -> None:
        """Count a part that is written or has failed, and call back after the last one."""
        pending = self._pending[_stem(part)]
        with self._lock:
            pending.error = pending.error or error
            pending.missing -= 1
            if pending.missing:
                return
        assert pending.then is not None  # the first syncer's own is among them
        pending.then(pending.error)

    def commit(self, job: WriteCheckpoint, target: Path) -> None:
        """Give the first syncer's file its name, by which the checkpoint exists. Raises OSError."""
        if self._abandoned.is_set():
            raise PartError(None, "this start of the syncers has ended")
        sync_folder(self._parts)
        self._disk.check()
        self._before_rename()
        self.own_path(job).replace(target)
        sync_folder(target.parent)

    def finish(self, job: WriteCheckpoint) -> None:
        """Forget a checkpoint that has come to be or has failed. Unnamed parts go later."""
        with self._lock:
            self._known.update(self._pending.pop(_stem(job.state["parts"][0])).parts)

    def remove_unused(self) -> None:
        """Delete the parts that no checkpoint names any more."""
        with self._lock, contextlib.suppress(OSError):  # space is lost, and no work
            # The top folder must be read before its subfolders. A checkpoint is linked into
            # `best/` and only then deleted at the top, so the other order could miss both names.
            used = {part for file in self._folder.glob("*.ckpt") for part in part_names(file)}
            for file in self._folder.glob("*/*.ckpt"):
                used.update(part_names(file) if file.parent != self._parts else ())
            for part in self._known - used:
                (self._parts / part).unlink(missing_ok=True)
            self._known = used

    def send_back(self, part: str, index: int, link: Link) -> None:
        """Give a further syncer the part that it lacks, in the background and until it has it."""

        def work() -> None:
            while not self._abandoned.is_set():
                try:
                    link.push(self._parts / part)
                    break
                except (OSError, ValueError) as error:
                    log.warning("syncer %d has not got its part of the model: %s", index, error)
                    self._abandoned.wait(PUSH_AGAIN_S)
            self._being_sent.discard(index)

        if index not in self._being_sent:
            self._being_sent.add(index)
            self._disk.write_beside(work)


class GatheringWriter(CheckpointWriter):
    """The first syncer's `CheckpointWriter`. Its further arguments are those of that class."""

    def __init__(self, gathering: Gathering, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._gathering = gathering

    def _path(self, job: WriteCheckpoint, file: str) -> Path:
        return self._gathering.own_path(job)

    def _written(
        self, job: WriteCheckpoint, file: str, error: BaseException | None, num_bytes: int
    ) -> None:
        self._gathering.own_written(job, error, partial(self._gathered, job, file, num_bytes))

    def _gathered(
        self, job: WriteCheckpoint, file: str, num_bytes: int, error: BaseException | None
    ) -> None:
        try:
            if error is None:
                self._gathering.commit(job, self._folder / file)
        except Exception as raised:  # whoever is told decides what it means for the run
            error = raised
        self._gathering.finish(job)
        if error is not None:
            self._gathering.remove_unused()
        syncers = 1 + len(job.state["parts"])  # whose parts are about equally large
        super()._written(job, file, error, num_bytes * syncers)

    def _thin(self, keep: int, older: int) -> list[CheckpointInfo]:
        kept = super()._thin(keep, older)
        self._gathering.remove_unused()
        return kept
