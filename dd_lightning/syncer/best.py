"""Keeps the checkpoint with a task's lowest validation loss, which the syncer would prune.

It is a hard link in `syncer/best/`, under the name that the evaluation records. Several syncers
before release 0.9.0 each had such a folder for their part.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.files import copy_atomically
from dd_lightning.records.tape import TAPE, finite, read_evaluations, read_recent
from dd_lightning.syncer.folder import list_checkpoints
from dd_lightning.syncer.history import part_names
from dd_lightning.syncer.parts import syncer_folders
from dd_lightning.syncer.shards.older_runs import is_older

log = logging.getLogger(__name__)
BEST = "best"


@contextlib.contextmanager
def kept_if_best(run: Path, files: Sequence[Path]) -> Iterator[None]:
    """Hold a checkpoint's parts while the block evaluates them, and then keep only the best one.

    They are held first, because the syncer can prune them during a long evaluation.
    """
    try:
        for folder, file in zip(syncer_folders(run), files, strict=False):
            _hold(file, folder / BEST / files[0].name)
    except FileNotFoundError:
        pass  # it is pruned already, as the block will find
    except OSError as error:
        log.warning("%s cannot be kept as the best checkpoint: %s", files[0].name, error)
    try:
        yield
    finally:
        names = (row["file"] for row in _ranked(run))
        best = next((name for name in names if _held_parts(run, name)), None)
        for folder in syncer_folders(run):
            for file in list_checkpoints(folder / BEST):
                if file.name != best:
                    file.unlink(missing_ok=True)


def best_files(run: Path) -> tuple[list[Path], list[str]]:
    """Return each syncer's part of the best evaluated checkpoint that exists, and any warning.

    Raises:
        SettingError: there is none.
    """
    # An ended run has its evaluations in the event log too, in case their own file is damaged.
    recent = read_recent(run / TAPE) if (run / TAPE).is_file() else ()
    ranked = _ranked(run, [row for row in recent if row["event"] == "evaluation"])
    for row in ranked:
        files = _held_parts(run, row["file"])
        unpruned = run / "syncer" / row["file"]
        is_alone = len(syncer_folders(run)) == 1
        if not files and unpruned.is_file() and (is_alone or not is_older(unpruned)):
            files = [unpruned]
        if files:
            lowest = ranked[0]["loss"]
            warning = (
                f"the weights with the lowest validation loss, {lowest:.4g}, are in no checkpoint; "
                f"this model has {row['loss']:.4g}."
            )
            return files, [warning] if lowest < row["loss"] else []
    raise SettingError(
        f"{str(run)!r} has no evaluated checkpoint; allowed with --best: the folder of a task's "
        'run. In a script, use validate_global=True and ModelCheckpoint(monitor="global/val_loss").'
    )


def _ranked(run: Path, more: Sequence[Any] = ()) -> list[Any]:
    rows = [row for row in (*read_evaluations(run), *more) if finite(row.get("loss")) is not None]
    return sorted(rows, key=lambda row: row["loss"])


def _held_parts(run: Path, name: str) -> list[Path]:
    files = [folder / BEST / name for folder in syncer_folders(run)]
    if part_names(files[0]):
        return files[:1]
    return files if all(map(Path.is_file, files)) else []


def _hold(file: Path, target: Path) -> None:
    if target.exists():
        return
    target.parent.mkdir(exist_ok=True)
    copy_atomically(file, target, link=True)
