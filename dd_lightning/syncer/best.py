"""Keeps the checkpoint with a task's lowest validation loss, which the syncer would prune.

It is a hard link in `syncer/best/`, under the name that the evaluation records.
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

log = logging.getLogger(__name__)
BEST = "best"


@contextlib.contextmanager
def kept_if_best(run: Path, checkpoint: Path) -> Iterator[None]:
    """Hold a checkpoint while the block evaluates it, and then keep only the best one.

    It is held first, because the syncer can prune it during a long evaluation.
    """
    folder = run / "syncer" / BEST
    try:
        if not (folder / checkpoint.name).exists():
            folder.mkdir(exist_ok=True)
            copy_atomically(checkpoint, folder / checkpoint.name, link=True)
    except FileNotFoundError:
        pass  # it is pruned already, as the block will find
    except OSError as error:
        log.warning("%s cannot be kept as the best checkpoint: %s", checkpoint.name, error)
    try:
        yield
    finally:
        ranked = (folder / row["file"] for row in _ranked(run))
        best = next(filter(Path.is_file, ranked), None)
        for file in list_checkpoints(folder):
            if file != best:
                file.unlink(missing_ok=True)


def best_file(run: Path) -> tuple[Path, list[str]]:
    """Return the best evaluated checkpoint that exists, and any warning.

    Raises:
        SettingError: there is none.
    """
    # An ended run has its evaluations in the event log too, in case their own file is damaged.
    recent = read_recent(run / TAPE) if (run / TAPE).is_file() else ()
    ranked = _ranked(run, [row for row in recent if row["event"] == "evaluation"])
    for row in ranked:
        places = (run / "syncer" / BEST / row["file"], run / "syncer" / row["file"])
        if file := next(filter(Path.is_file, places), None):
            lowest = ranked[0]["loss"]
            warning = (
                f"the weights with the lowest validation loss, {lowest:.4g}, are in no checkpoint; "
                f"this model has {row['loss']:.4g}."
            )
            return file, [warning] if lowest < row["loss"] else []
    raise SettingError(
        f"{str(run)!r} has no evaluated checkpoint; allowed with --best: the folder of a task's "
        'run. In a script, use validate_global=True and ModelCheckpoint(monitor="global/val_loss").'
    )


def _ranked(run: Path, more: Sequence[Any] = ()) -> list[Any]:
    rows = [row for row in (*read_evaluations(run), *more) if finite(row.get("loss")) is not None]
    return sorted(rows, key=lambda row: row["loss"])
