"""Finds the newest checkpoint of a run that is sound, in its folder or else in its mirror.

With several syncers, a checkpoint has a part of each. The first syncer's folder has all of them
(`shards/gathering.py`).
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from dd_lightning.checksums import DamagedFile, is_sound
from dd_lightning.errors import SettingError
from dd_lightning.stored.checkpoint import STATE_KEY, WholeCheckpoint, load_checkpoint
from dd_lightning.stored.several_syncers import load_whole
from dd_lightning.syncer.folder import cut_file, list_checkpoints, number_of, read_manifest
from dd_lightning.syncer.history import (
    UNDONE,
    is_sound_with_parts,
    newest_at,
    read_history,
    with_parts,
)
from dd_lightning.syncer.mirror import Mirror, last_mirror
from dd_lightning.transport.addresses import each_syncer

if TYPE_CHECKING:
    from torch import Tensor

log = logging.getLogger(__name__)
_warn_once = functools.cache(log.warning)  # the evaluator looks for a checkpoint again and again


@dataclass(frozen=True, slots=True)
class Choice:
    """Says which checkpoint of a run is wanted. By default that is the newest sound one.

    Attributes:
        step: the newest one at or before this step.
        cut: this distributed checkpoint.
        names: the file of this name, or that of each syncer.
        allows_mixed: the syncers' parts may be of different steps.
    """

    step: int | None = None
    cut: str | None = None
    names: Sequence[str] = ()
    allows_mixed: bool = False


NEWEST = Choice()


def syncer_folders(run: Path) -> list[Path]:
    """Return the `syncer/` folder of each of the run's syncers."""
    return [Path(folder) / "syncer" for folder in each_syncer(str(run))]


def newest_whole(
    folder: Path,
    at_most: int | None = None,
    mirror: Mirror | None = None,
    say: Callable[[str], object] = _warn_once,
) -> Path | None:
    """Return the newest sound checkpoint of a `syncer/` folder, or None.

    A damaged one is fetched again from the mirror, or else passed over.

    Args:
        at_most: only checkpoints at or before this step count.
        mirror: the run's mirror, if it is not the one to which the folder was last copied.
        say: is told of each damaged checkpoint, and what became of it.
    """
    passed_over: set[str] = set()
    while (file := _next_candidate(folder, at_most, passed_over)) is not None:
        if is_sound_with_parts(file):
            return file
        if file.exists():  # else a live syncer has thinned it out meanwhile
            fate = _fetch_again(file, mirror)
            say(f"the checkpoint {file.stem} in {folder} is damaged, {fate}")
        if not is_sound_with_parts(file):
            passed_over.add(file.name)
    return None


def _next_candidate(folder: Path, at_most: int | None, passed_over: set[str]) -> Path | None:
    files = [file for file in list_checkpoints(folder) if file.name not in passed_over]
    if at_most is not None:
        history = [info for info in read_history(folder) if info.file not in passed_over]
        wanted = newest_at(history, at_most)
        others = {info.file for info in history if info != wanted}
        files = [file for file in files if file.name not in others]  # any unreadable one may fit
    return files[0] if files else None


def _fetch_again(checkpoint: Path, mirror: Mirror | None) -> str:
    """Replace a damaged checkpoint by the mirror's copy. Return the end of a sentence about it."""
    try:
        mirror = mirror or last_mirror(checkpoint.parent)
        if mirror is None:
            return "so it is passed over"
        mirror.restore(checkpoint)
    except (ValueError, OSError) as error:
        return f"so it is passed over; the mirror's copy cannot be had: {error}"
    return f"so its copy is taken from the mirror {mirror.url}"


def sound_checkpoint(folder: Path, at_most: int | None = None) -> Path:
    """Return what `newest_whole` finds. Raises SettingError if that is none, or the first weights
    only because all later checkpoints are damaged."""
    said: list[str] = []
    found = newest_whole(folder, at_most, say=said.append)
    if said and (found is None or (at_most is None and not number_of(found)[1])):
        files = (file for checkpoint in list_checkpoints(folder) for file in with_parts(checkpoint))
        if damaged := next((file for file in files if not is_sound(file)), None):
            fix = "The run has no sound checkpoint with training in it, so put back a copy."
            raise DamagedFile(damaged, fix)
    for sentence in said:
        _warn_once(sentence)
    if found is None and at_most is not None:
        steps = ", ".join(map(str, sorted({info.step for info in read_history(folder)}))) or "none"
        raise SettingError(
            f"{folder} has no checkpoint at or before step {at_most}; its steps: {steps}."
        )
    if found is None:
        raise SettingError(
            f"{str(folder.parent)!r} has no checkpoint of a syncer; allowed: a run's folder "
            "(--run-dir of `dd-lightning syncer`) after its first checkpoint, or "
            "RUN/syncer/step-*.ckpt itself."
        )
    return found


def find_checkpoint(folder: Path, choice: Choice = NEWEST) -> WholeCheckpoint:
    """Return the chosen checkpoint of the first syncer's `syncer/`. Raises SettingError."""
    if choice.cut is not None:
        read_manifest(folder, choice.cut)  # it refuses what is not complete
        file = folder / cut_file(choice.cut)
    elif choice.names:
        file = _named(folder, choice.names[0])
    else:
        file = sound_checkpoint(folder, choice.step)
    return load_whole(file, choice.step, choice.names, choice.allows_mixed)


def _named(folder: Path, name: str) -> Path:
    """Return the checkpoint of this name, even if a rollback has undone it."""
    for place in (folder, folder / UNDONE):
        if (file := place / Path(name).name) in list_checkpoints(place):
            return file
    known = (*read_history(folder), *read_history(folder / UNDONE))
    allowed = ", ".join(f"{info.file} (step {info.step})" for info in known) or "none"
    raise SettingError(f"--to-checkpoint is {name!r}; the run's checkpoints: {allowed}.")


def mapped_parameters(checkpoint: Path) -> dict[str, Tensor]:
    """Return the parameters in a checkpoint and its parts, without reading them into memory."""
    from dd_lightning.theta import PARAMETERS

    found: dict[str, Tensor] = {}
    for file in with_parts(checkpoint):
        loaded = load_checkpoint(file)
        kinds = {info["name"]: info["kind"] for info in loaded[STATE_KEY]["layout"]["tensors"]}
        tensors = loaded["state_dict"].items()
        found |= {name: tensor for name, tensor in tensors if kinds[name] in PARAMETERS}
    return found
