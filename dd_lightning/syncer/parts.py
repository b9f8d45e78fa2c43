"""Finds the checkpoints in a run's folder that form one model: one of each syncer, of one step."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from dd_lightning.errors import SettingError
from dd_lightning.protocol.common_steps import SavedStep, common_checkpoint
from dd_lightning.syncer.history import read_core, read_history
from dd_lightning.transport import each_syncer


def syncer_folders(run: Path) -> list[Path]:
    """Return the `syncer/` folder of each of the run's syncers."""
    return [Path(one) / "syncer" for one in each_syncer(str(run))]


def saved_steps(folder: Path) -> dict[str, SavedStep]:
    """Return the steps of the checkpoints in a `syncer/` folder by file name, newest first."""
    found = {}
    for one in read_history(folder):
        with contextlib.suppress(FileNotFoundError):  # a live syncer has thinned it out
            found[one.file] = SavedStep.of(read_core(folder / one.file))
    return found


def choose_common(histories: Sequence[Mapping[str, SavedStep]], at_most: int | None) -> list[str]:
    """Return the names of the newest common checkpoint's files.

    Raises:
        SettingError: there is none, or only the initial weights although all have later ones.
    """
    names = common_checkpoint(histories, at_most)
    steps = [
        sorted({one.step for one in history.values() if at_most is None or one.step <= at_most})
        for history in histories
    ]
    if names is not None and (histories[0][names[0]].step or not all(map(any, steps))):
        return names
    listed = "; ".join(f"syncer {index} has {one or 'none'}" for index, one in enumerate(steps))
    raise SettingError(
        f"the syncers have no trained checkpoint of a common step ({listed}). If a syncer is away, "
        "start it with --resume while the learners live. To combine parts of different steps all "
        "the same, give `dd-lightning export` or `dd-lightning rollback` --allow-mixed."
    )


def common_files(run: Path, at_most: int | None = None) -> list[Path]:
    """Return each syncer's file of the run's newest common checkpoint. Raises SettingError."""
    folders = syncer_folders(run)
    names = choose_common([saved_steps(folder) for folder in folders], at_most)
    return [folder / name for folder, name in zip(folders, names, strict=True)]
