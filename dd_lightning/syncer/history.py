"""A run's checkpoints as a history: what each one holds, and which are kept as they age."""

from __future__ import annotations

import contextlib
import copy
import functools
import math
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from dd_lightning.checksums import is_sound
from dd_lightning.errors import SettingError
from dd_lightning.files import PARTIAL
from dd_lightning.protocol.saving.saved_steps import flaws
from dd_lightning.stored.checkpoint import PART_NAME, STATE_KEY, load_checkpoint, part_files
from dd_lightning.syncer.folder import list_checkpoints, number_of

UNDONE = "undone"  # in a run's `syncer/`: what rollbacks have left behind; it is never thinned
KEPT_REPLACED = 3


class CheckpointInfo(msgspec.Struct, frozen=True, dict=True, cache_hash=True):
    """One checkpoint of the syncer."""

    file: str
    step: int
    tokens: int = 0  # merged
    loss: float | None = None  # the learners' mean training loss when it was written
    is_snapshot: bool = False  # kept for `keep_every_tokens` or `keep_at_steps`
    is_mixed: bool = False  # its fragments are not all of this step
    is_replaced: bool = False  # a recovery merge has put a learner's weights in its place
    asked_at: tuple[int, ...] = ()  # those of `keep_at_steps`; its `step` may be a little later

    @functools.cached_property
    def number(self) -> tuple[int, int]:
        """The pair (start number, merges), by which checkpoints are ordered."""
        return number_of(Path(self.file))

    @property
    def stays(self) -> bool:
        """Whether the checkpoint is kept for good, as snapshots and the initial weights are."""
        return self.is_snapshot or self.number[1] == 0


def read_core(checkpoint: Path) -> dict[str, Any]:
    """Return the state of the syncer's core in a checkpoint; no tensor is read.

    Raises:
        ValueError: the file is damaged, or is not a syncer's checkpoint.
    """
    return copy.deepcopy(_read_core(checkpoint, _identity_of(checkpoint)))


def _identity_of(file: Path) -> tuple[int, ...]:
    stat = file.stat()
    return stat.st_ino, stat.st_mtime_ns, stat.st_size


# torch takes seconds for a file of many tensors, and a command asks about one file several times.
@functools.lru_cache(maxsize=1)
def _read_core(checkpoint: Path, _identity: tuple[int, ...]) -> dict[str, Any]:
    try:
        if checkpoint.exists() and not is_sound(checkpoint, with_tensors=False):
            raise ValueError("a checksum does not match")
        return dict(load_checkpoint(checkpoint)[STATE_KEY]["core"])
    except OSError:
        raise
    except Exception as error:  # of zipfile, of torch's reader, of whatever was in it
        raise SettingError(f"{checkpoint} is damaged, or no checkpoint of a syncer") from error


def read_history(folder: Path) -> list[CheckpointInfo]:
    """Return the readable checkpoints in a folder, newest first. Raises OSError."""
    found = []
    for path in list_checkpoints(folder):
        with contextlib.suppress(ValueError, FileNotFoundError):
            found.append(describe(path))
    return found


def describe(checkpoint: Path) -> CheckpointInfo:
    """Return what a checkpoint holds. Raises as `read_core` does."""
    return _describe(checkpoint, _identity_of(checkpoint))


@functools.lru_cache(maxsize=4096)
def _describe(path: Path, identity: tuple[int, ...]) -> CheckpointInfo:
    core = _read_core(path, identity)
    return CheckpointInfo(
        path.name,
        core["progress"],
        round(core["tokens_merged"]),
        core.get("loss"),
        is_snapshot="snapshot" in core,
        is_mixed=bool(flaws(core)),
        is_replaced="replaced" in core,
        asked_at=tuple(steps) if isinstance(steps := core.get("snapshot"), list) else (),
    )


def part_names(checkpoint: Path) -> tuple[str, ...]:
    """Return the names of the further syncers' parts of a checkpoint; none if it is unreadable."""
    try:
        return _part_names(checkpoint, _identity_of(checkpoint))
    except (ValueError, FileNotFoundError):
        return ()


@functools.lru_cache(maxsize=4096)
def _part_names(checkpoint: Path, identity: tuple[int, ...]) -> tuple[str, ...]:
    return tuple(_read_core(checkpoint, identity).get("parts", ()))


def own_parts(folder: Path) -> list[Path]:
    """Return the files in a `parts/` folder that a syncer has written, or has begun to write."""
    names = re.compile(rf"{PART_NAME}(.*{re.escape(PARTIAL)})?")
    return [file for file in folder.glob("*") if names.fullmatch(file.name)]


def with_parts(checkpoint: Path) -> list[Path]:
    """Return a checkpoint's file, followed by those of the parts that it names."""
    return [checkpoint, *part_files(checkpoint, part_names(checkpoint))]


def is_sound_with_parts(checkpoint: Path) -> bool:
    """Return whether a checkpoint and all its parts are there and match their checksums."""
    return all(map(is_sound, with_parts(checkpoint)))


def newest_at(history: Sequence[CheckpointInfo], step: int) -> CheckpointInfo | None:
    """Return the first of these checkpoints that is at or before a step, or was asked for at it.

    One that was saved during a recovery bears the step at which that began. The checkpoint from
    which it began comes before it, since all its fragments are of that step.
    """
    earlier = [info for info in history if info.step <= step or step in info.asked_at]
    whole = (info for info in earlier if info.step == earlier[0].step and not info.is_mixed)
    return next(whole, earlier[0] if earlier else None)


def thinned(history: Iterable[CheckpointInfo], keep: int, older: int) -> list[CheckpointInfo]:
    """Return the checkpoints that stay, newest first: the newest `keep`, at most `older` more
    that lie further apart with age, the initial weights, snapshots, and the last replaced ones."""
    ordered = sorted(history, key=lambda info: info.number, reverse=True)
    always = {*ordered[:keep], *(info for info in ordered if info.stays)}
    always.update([info for info in ordered if info.is_replaced][:KEPT_REPLACED])
    spaced = [info for info in _at_marks(_ancestors(ordered)) if info not in always]
    kept = always.union(spaced[:older])
    return [info for info in ordered if info in kept]


def _ancestors(ordered: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    """Return the checkpoints from which the newest one descends, oldest first."""
    line = []
    merges = math.inf
    for info in ordered:
        if info.number[1] <= merges:
            line.append(info)
            merges = info.number[1]
    return line[::-1]


def _at_marks(line: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    """Return the checkpoints that a Tower of Hanoi rotation keeps, the most valuable first.

    Level k keeps the first checkpoint since the latest step that is an odd multiple of 2**k. Where
    not all levels have room, every second one goes first, and the rest still spans the run.
    """
    step = line[-1].step if line else 0
    levels = sorted(range(step.bit_length()), key=lambda k: (k % 2, k % 4 > 0, -k))
    marks = (step - (step - 2**k) % 2 ** (k + 1) for k in levels)
    return list(dict.fromkeys(next(info for info in line if info.step >= mark) for mark in marks))
