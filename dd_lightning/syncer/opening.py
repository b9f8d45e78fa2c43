"""`open_run`: the one way in which a command opens the folder of a run.

It finds the first syncer's files among those of several, reads all through the migrations of
`stored/`, and compares the folder with a mirror. Each thing is read when it is first asked for, so
a command pays only for what it needs, and torch is imported only for a checkpoint.

Opening changes nothing, with two exceptions. A folder that its mirror has superseded notes that,
and a damaged checkpoint is replaced by the mirror's sound copy of the same file.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.records.summary import read_summary
from dd_lightning.records.tape import SUMMARY, TAPE
from dd_lightning.settings.yaml_files import read_stored
from dd_lightning.stored.checkpoint import WholeCheckpoint
from dd_lightning.syncer.folder import CONFIG, SYNCER_CONFIG, Started, number_of, read_started
from dd_lightning.syncer.history import read_core
from dd_lightning.syncer.mirror import LOOK_S, Mirror, MirrorError, within
from dd_lightning.syncer.mirror_claims import Contents, is_superseded, lacking
from dd_lightning.syncer.mirror_seal import code_in
from dd_lightning.syncer.parts import NEWEST, Choice, find_checkpoint, newest_whole
from dd_lightning.transport.addresses import part_folder, part_name, parts_in

GLANCE_S = 5.0  # for the answer of a mirror that the caller may be able to do without


@dataclass(frozen=True, slots=True)
class Past:
    """What a resumed syncer goes on from: the folder's newest checkpoint, or the mirror's."""

    started: Started | None = None
    config: dict[str, Any] | None = None  # of that checkpoint; None: there is none
    mirrored: Contents = field(default_factory=Contents)
    is_mirror_ahead: bool = False  # so the folder is filled from it
    damage: tuple[str, ...] = ()  # sentences about the folder's damaged checkpoints


@dataclass(frozen=True)
class StoredRun:
    """What a folder holds of a run, which may be nothing yet.

    Attributes:
        syncers: how many the run has.
        mirrored: what the mirror holds; nothing without a mirror, or if it has not answered.
        silence: why the mirror has not answered; "" if it has.
        is_counted: False while only the mirror can tell how many syncers the run has.
    """

    folder: Path
    syncers: int = 1
    mirror: Mirror | None = None
    mirrored: Contents = field(default_factory=Contents)
    silence: str = ""
    is_counted: bool = True

    @property
    def first(self) -> Path:
        """The folder of the first syncer, which has the event log and all checkpoints."""
        return part_folder(self.folder, 0, self.syncers)

    @property
    def tape(self) -> Path:
        """The event log."""
        return self.first / TAPE

    @property
    def checkpoints(self) -> Path:
        """The first syncer's `syncer/`."""
        return self.first / "syncer"

    @property
    def is_launched(self) -> bool:
        """Whether a launch has begun a run here, and not only written its settings."""
        return (self.folder / CONFIG).is_file() and self.tape.is_file()

    @property
    def status(self) -> str | None:
        """How the run has ended by now; None if it has not, or there is none."""
        return read_summary(self.first)["status"] if (self.first / SUMMARY).is_file() else None

    @cached_property
    def settings(self) -> dict[str, Any]:
        """The settings of the run's launch; none for a syncer that was started by hand.

        A `config.yaml` of the user is not taken for them. Raises SettingError for a damaged one.
        """
        if not (self.folder / CONFIG).is_file():
            return {}
        try:
            values = read_stored(self.folder / CONFIG)
        except SettingError:
            if self.checkpoints.is_dir() or (self.folder / SYNCER_CONFIG).exists():
                raise
            return {}
        is_ours = any(isinstance(values.get(group), Mapping) for group in ("launcher", "task"))
        return values if is_ours else {}

    @cached_property
    def started(self) -> Started | None:
        """The folder's record of the latest start of a syncer."""
        return read_started(self.checkpoints)

    def checkpoint(self, choice: Choice = NEWEST) -> WholeCheckpoint:
        """Return a checkpoint in the folder. Raises SettingError if there is no such one."""
        return find_checkpoint(self.checkpoints, choice)

    # --- Compared with the mirror ---

    @property
    def is_mirror_of_another_run(self) -> bool:
        """Whether both hold a run, and not the same."""
        return self.started is not None and self.mirrored.run_id not in ("", self.started.run_id)

    @cached_property
    def is_superseded(self) -> bool:
        """Whether another machine has taken over. The folder remembers that for later resumes."""
        return is_superseded(self.checkpoints, self.mirrored, remembers=True)

    @property
    def lacking(self) -> str:
        """The training or the rollback that the mirror has and the folder lacks, in words."""
        copies = self.mirrored.copies
        return lacking(self.checkpoints, copies[0]) if copies else ""

    @cached_property
    def own_past(self) -> tuple[Path | None, tuple[str, ...]]:
        """The folder's newest sound checkpoint, and sentences about damaged ones after it."""
        damage: list[str] = []
        return newest_whole(self.checkpoints, mirror=self.mirror, say=damage.append), tuple(damage)

    def past(self) -> Past:
        """Return the past from the folder or the mirror, whichever has the newer checkpoint."""
        started, mirrored = self.started, self.mirrored  # a pair
        newest, damage = self.own_past
        config = None if newest is None else read_core(newest)["config"]
        if self.mirror is not None:
            self.mirror.trusted |= code_in([config, started and started.settings])
        for copy in mirrored.copies[:1]:
            # After a takeover from a backup, the folder's numbers may be higher with fewer tokens.
            if not newest or number_of(Path(copy.checkpoint)) > number_of(newest) or self.lacking:
                return Past(mirrored.started or started, copy.config, mirrored, True, damage)
        if newest is not None:
            return Past(started, config, mirrored, damage=damage)
        is_mirror_ahead = not started and bool(mirrored.started)  # neither has a checkpoint
        return Past(started or mirrored.started, None, mirrored, is_mirror_ahead)

    def insisting(self) -> StoredRun:
        """Return the run once its mirror has answered. Raises MirrorError after a long wait."""
        return self._compared(LOOK_S) if self.silence else self

    def _compared(self, timeout_s: float) -> StoredRun:
        mirror, count = self.mirror, self.syncers  # a pair
        assert mirror is not None
        if not self.is_counted:
            count = within(timeout_s, mirror.beside("").count_syncers)
            mirror = mirror.beside(_below(count))
        return StoredRun(self.folder, count, mirror, within(timeout_s, mirror.contents))


def _below(count: int) -> str:
    """Return the first syncer's subfolder in a mirror."""
    return part_name(0, count) if count > 1 else ""


def open_run(
    folder: str | os.PathLike[str], mirror: str | None = None, syncers: int | None = None
) -> StoredRun:
    """Open the run in a folder, and compare it with the mirror at this URL.

    A mirror that does not answer soon counts as empty; see `silence` and `insisting`.

    Args:
        syncers: how many the run has; None: as many as the folder says, or else the mirror.

    Raises:
        SettingError: the mirror's URL is wrong.
    """
    folder = Path(folder)
    count = syncers or parts_in(folder)
    if mirror is None:
        return StoredRun(folder, count)
    is_counted = bool(syncers) or StoredRun(folder, count).is_launched
    run = StoredRun(folder, count, Mirror(mirror, _below(count)), is_counted=is_counted)
    try:
        return run._compared(GLANCE_S)
    except MirrorError as error:
        return dataclasses.replace(run, silence=str(error))
