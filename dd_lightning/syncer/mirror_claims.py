"""Compares a run's folder with its mirror, before the folder may write there.

A folder is *superseded* if the mirror has a start of the syncer that the folder does not know of:
another machine has taken over. It is *behind* if the mirror has more training, or a later rollback.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.checksums import read_json
from dd_lightning.files import write_atomically
from dd_lightning.stored.settings import migrate_settings
from dd_lightning.syncer.folder import Started, read_started
from dd_lightning.syncer.history import UNDONE, CheckpointInfo, read_core, read_history

SUCCESSOR = "successor"  # in `syncer/`: `Started.began_ms` of the start that has superseded it


class Copy(msgspec.Struct, frozen=True):
    """One whole copy of the syncer's folder."""

    run_id: str
    checkpoint: str  # its path in the run's folder
    config: dict[str, Any]  # the checkpoint's
    files: dict[str, list[str]]  # by path in the run's folder: its parts in `files/`
    history: tuple[CheckpointInfo, ...] = ()  # the checkpoints among them
    sealed: str = ""  # a launcher's settings and keys
    rollbacks: int = 0  # that the checkpoint follows

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "config", migrate_settings(self.config))


@dataclass(frozen=True, slots=True)
class Contents:
    """What a mirror holds."""

    started: Started | None = None  # the latest start
    copies: tuple[Copy, ...] = ()  # newest first

    @property
    def run_id(self) -> str:
        """The run that the mirror belongs to; "" if it is empty."""
        if self.copies:
            return self.copies[0].run_id
        return self.started.run_id if self.started else ""


def is_superseded(folder: Path, mirrored: Contents, remembers: bool = False) -> bool:
    """Return whether another machine has taken over from this `syncer/` folder.

    Args:
        remembers: note that in the folder, so that the answer holds while the mirror is away.
    """
    if (own := read_started(folder)) is None:
        return False
    latest = mirrored.started
    note = folder / SUCCESSOR
    if latest is not None and latest.run_id == own.run_id and not own.knows(latest.began_ms):
        if remembers:
            note_successor(folder, latest.began_ms)
        return True
    fix = "It says that the run has gone on elsewhere. To resume here all the same, delete it."
    return note.exists() and not own.knows(read_json(note, int, fix))


def note_successor(folder: Path, began_ms: int) -> None:
    """Remember the start that has superseded this folder, if the disk has room for that."""
    with contextlib.suppress(OSError):
        write_atomically(folder / SUCCESSOR, str(began_ms))


def lacking(folder: Path, copy: Copy) -> str:
    """Return what the copy holds and this `syncer/` folder lacks, in words; or ""."""
    name = Path(copy.checkpoint).name
    history = read_history(folder)
    theirs = next((info for info in copy.history if info.file == name), None)
    if theirs is None or theirs in history or (folder / UNDONE / name).exists():
        return ""  # if the folder has less, it has gone back on purpose
    tokens = history[0].tokens if history else 0
    rollbacks = read_core(folder / history[0].file)["rollbacks"] if history else 0
    if (copy.rollbacks, theirs.tokens) <= (rollbacks, tokens):
        return ""
    after = " after a rollback that the folder lacks" if copy.rollbacks > rollbacks else ""
    return (
        f"the mirror has {theirs.tokens:,} tokens (step {theirs.step}){after}, and the run's "
        f"folder has {tokens:,}"
    )
