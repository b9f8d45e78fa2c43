"""A run's folder: its disk and checkpoints, one syncer at a time, and the identity of the run that
all its starts share."""

from __future__ import annotations

import os
import re
import shutil
import threading
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import msgspec

from dd_lightning.algorithm.checks import refuse
from dd_lightning.checksums import read_json, write_json
from dd_lightning.crash_points import reach
from dd_lightning.errors import OutageError
from dd_lightning.files import naming_errors, replacing
from dd_lightning.host.locks import try_lock

CONFIG = "config.yaml"  # the settings of a launched run, resolved
SYNCER_CONFIG = "syncer.yaml"  # what its syncers are started with
STARTED, LOCK, EPOCH = "started", "lock", "epoch"
RESULT = "result"  # the model that a learner's `fit` has left, if that is not the merged one
CUTS = "cuts"  # the folder of consistent cuts, the syncer's and each learner's
LAST_CUT = "last_cut"  # holds the number of the last one that was asked for
CUT_NAME = re.compile(r"c(\d+)\.(?:ckpt|json)")
_NAME = re.compile(r"step-(\d+)-(\d+)\.ckpt")


class Started(msgspec.Struct, frozen=True):
    """What later starts of a run take over from the first: its id, its clock, and its settings, as
    far as they are not given others."""

    run_id: str
    wall_s: float  # Unix time
    settings: dict[str, Any] = {}  # as they were given last
    began_ms: int = 0  # Unix time of the latest start, above that of all before it
    epoch: int = 0  # of that start
    is_mirrored: bool = False  # whether it had --mirror
    rebuilt_ms: int = 0  # when the run was rebuilt from its learners; 0: never
    # The earlier starts that it follows: all up to the latest that the mirror was seen to have
    # (None: all before it), and this folder's own since then.
    seen_ms: int | None = None
    own_ms: tuple[int, ...] = ()

    def knows(self, began_ms: int) -> bool:
        """Return whether the start of that time is this one, or one that it follows."""
        seen_ms = self.began_ms if self.seen_ms is None else self.seen_ms
        return began_ms <= seen_ms or began_ms in (*self.own_ms, self.began_ms)

    def followed(self, mirrored: Started | None) -> dict[str, Any]:
        """Return `seen_ms` and `own_ms` of the next start, which has seen this in the mirror."""
        seen_ms = self.began_ms if self.seen_ms is None else self.seen_ms
        seen_ms = max(seen_ms, mirrored.began_ms if mirrored else 0)
        own = (*self.own_ms, self.began_ms) if self.is_mirrored else self.own_ms
        return {"seen_ms": seen_ms, "own_ms": tuple(one for one in own if one > seen_ms)}

    def write(self, folder: Path) -> None:
        """Raises OSError: a run that cannot write this does not begin."""
        write_json(folder / STARTED, self)


def read_started(folder: Path) -> Started | None:
    """None: no start of the run came so far."""
    path = folder / STARTED
    fix = "Delete it, unless the run has gone on elsewhere; a resume then takes its checkpoints."
    return read_json(path, Started, fix) if path.exists() else None


def list_checkpoints(folder: Path) -> list[Path]:
    """Checkpoints in a folder, newest (epoch, merges) first."""
    found = [path for path in folder.glob("step-*.ckpt") if _NAME.fullmatch(path.name)]
    return sorted(found, key=number_of, reverse=True)


def newest_checkpoint(folder: Path) -> Path | None:
    """The newest checkpoint that is not torn, or None. Its checksums are not verified."""
    return next(filter(zipfile.is_zipfile, list_checkpoints(folder)), None)


def number_of(path: Path) -> tuple[int, int]:
    """(epoch, merges) that the name of a checkpoint says."""
    match = _NAME.fullmatch(path.name)
    assert match is not None  # `list_checkpoints` returns no others
    return int(match[1]), int(match[2])


def cut_file(cut: str) -> str:
    """Where the syncer's record of a cut lies in its folder."""
    return f"{CUTS}/{cut}.ckpt"


def complete_cuts(folder: Path) -> list[str]:
    """Ids of the cuts that exist, oldest first."""
    found = [path.stem for path in (folder / CUTS).glob("c*.json") if CUT_NAME.fullmatch(path.name)]
    return sorted(found, key=lambda cut: int(cut[1:]))


def read_manifest(folder: Path, cut: str) -> dict[str, Any]:
    """What a cut consists of.

    Raises:
        ValueError: there is no such cut.
    """
    path = folder / CUTS / f"{cut}.json"
    fix = "Choose another distributed checkpoint."
    manifest: dict[str, Any] = read_json(path, dict, fix) if path.is_file() else {}
    if not manifest.get("complete") or not (folder / cut_file(cut)).is_file():
        there = ", ".join(complete_cuts(folder)) or "none is there"
        fix = "`dd-lightning checkpoint RUN` takes one of a running run."
        raise refuse(
            "--cut", cut, f"the id of a complete distributed checkpoint of this run ({there})", fix
        )
    return manifest


class Disk:
    """The disk under the run's folder."""

    def check(self) -> None:
        """Before a file comes to be. A simulated disk that is full raises OSError here."""

    def free_bytes(self, folder: Path) -> int:
        """Space that is left."""
        return shutil.disk_usage(folder).free

    def write_beside(self, write: Callable[[], None]) -> None:
        """Write while the caller goes on. A disk that hangs must not keep the process from its end,
        so the thread is a daemon."""
        threading.Thread(target=write, name="syncer-checkpoint", daemon=True).start()


class RunLocked(OutageError):
    """Another syncer of the run is alive."""


class RunLock:
    """Holds `syncer/lock` and the epoch of this start, which `syncer/epoch` names.

    The kernel gives the lock up when the process ends, however it ends. The epoch file is checked
    before each checkpoint besides, for file systems that do not carry locks between hosts.

    Args:
        claim: False: nothing is written before `claim` is called.

    Raises:
        RunLocked: another process holds the lock.
    """

    def __init__(self, folder: Path, claim: bool = True) -> None:
        self._epoch_file = folder / EPOCH
        with naming_errors(folder):
            folder.mkdir(parents=True, exist_ok=True)
            # The file stays open for as long as the run lasts.
            self._file: IO[str] = open(folder / LOCK, "a+", errors="replace")  # noqa: SIM115
        if not try_lock(self._file):
            self._file.seek(0)
            holder = self._file.read().strip()
            self._file.close()
            raise RunLocked(
                f"run-dir is {str(folder.parent)!r}, whose syncer is running (pid {holder}); "
                "allowed: a folder without a running syncer. End that one first."
            )
        self.epoch = self._read() + 1 if self._epoch_file.exists() else 1
        if claim:
            self.claim(self.epoch)

    def claim(self, epoch: int) -> None:
        """Begin that epoch. Raises OSError."""
        with naming_errors(Path(self._file.name)):
            self._file.truncate(0)
            os.write(self._file.fileno(), b"%d\n" % os.getpid())
        reach("lock.taken")
        self.epoch = epoch

        def at_partial() -> None:
            reach("lock.epoch_partial")

        with replacing(self._epoch_file, before_rename=at_partial) as file:
            file.write(f"{self.epoch}\n".encode())
        reach("lock.epoch_written")

    def check(self) -> None:
        """Raise RuntimeError when a later syncer has started on this run, OSError while its folder
        is gone."""
        found = self._read()
        if found not in (0, self.epoch):
            raise RuntimeError(
                f"epoch {found} of this run has started; this is epoch {self.epoch}, which may not "
                "write any more"
            )

    def release(self) -> None:
        """Let another syncer start."""
        self._file.close()

    def _read(self) -> int:
        """Return 0 if the file is damaged, since `started` and the checkpoints know the epoch."""
        text = self._epoch_file.read_bytes().strip()
        return int(text) if text.isdigit() else 0
