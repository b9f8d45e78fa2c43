"""Gives each learner a place of its own where copies of one script save to the same path.

The first learner to use a folder or file keeps it. Any other gets `learner-ID` beside the first
one's files. A mark on the disk names the owner, so each finds its place again after a restart.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from dd_lightning.files import PARTIAL
from dd_lightning.learner.checkpoints import remove

log = logging.getLogger(__name__)

OWNER_FILE = "learner.txt"  # beside checkpoints: whose they are
FILE_OWNERS = ".learners"  # a folder with such a mark for each file that a script has named
OWNER_S = 1.0  # at most, for whoever made the file to have written it


def folder_name(learner: str) -> str:
    """A learner's id as one part of a path: separators and names of dots alone are escaped."""
    name = learner.replace("%", "%25").replace("/", "%2F").replace("\\", "%5C")
    return name if name.strip(".") else name.replace(".", "%2E")


def own_folder(folder: Path, learner: str) -> Path:
    """The folder, which is marked as this learner's; or one inside it, if it is another's."""
    is_own = _owner(folder / OWNER_FILE, learner) in ("", learner)
    return folder if is_own else _inside(folder, learner)


def path_to_save(path: Any, learner: str) -> Any:
    """Return the path, or the learner's own if another learner saves a file of that name."""
    if "://" in str(path):
        return path
    folder, name = Path(path).parent, Path(path).name
    if (owner := _owner(folder / FILE_OWNERS / f"{name}.txt", learner)) in ("", learner):
        return path
    if not (own := _inside(folder, learner)).exists():
        log.warning("learner %s saves to %s, so this one saves into %s", owner, path, own)
    return own / name


def path_to_load(path: Any, learner: str) -> Any:
    """Return the learner's own checkpoint of that name if it has one, and else the path."""
    own = _inside(Path(path).parent, learner) / Path(path).name
    return str(own) if own.exists() else path


def place_callbacks(callbacks: Iterable[Any], learner: str, marks: bool = False) -> None:
    """Point each of Lightning's checkpoint callbacks that has a folder at the learner's own.

    Args:
        marks: whether to mark a folder that is nobody's. Before a callback's setup, the mark would
            make Lightning warn that the folder is not empty.
    """
    for callback in filter(_writes_locally, callbacks):
        if not (marks or Path(callback.dirpath, OWNER_FILE).exists()):
            continue
        if (own := own_folder(given := Path(callback.dirpath), learner)) != given:
            callback.dirpath = str(own)
            log.warning("%s is another learner's folder, so this one saves into %s", given, own)


def place_default_callbacks(trainer: Any, learner: str) -> None:
    """Choose the folder before Lightning does, which without a logger is the same for all."""
    root = trainer.default_root_dir
    if not trainer.loggers and Path(root, "checkpoints", OWNER_FILE).exists():
        for callback in filter(_writes, trainer.checkpoint_callbacks):
            if getattr(callback, "dirpath", "") is None:
                callback.dirpath = str(own_folder(Path(root).absolute() / "checkpoints", learner))


def claim(trainer: Any, learner: str) -> None:
    """Settle the folders that Lightning has chosen, and clear what a killed process left there."""
    place_callbacks(trainer.checkpoint_callbacks, learner, marks=True)
    for callback in filter(_writes_locally, trainer.checkpoint_callbacks):
        for left in Path(callback.dirpath).glob(f"*.ckpt*{PARTIAL}"):
            with contextlib.suppress(FileNotFoundError):  # another rank was faster
                remove(left)


def number_logs(trainer: Any) -> None:
    """Give each logger that numbers its folders one that nobody has. Processes that start together
    find the same next `version_N`, and would write into one."""
    from dd_lightning.learner.lightning import CSVLogger, TensorBoardLogger

    for logger in trainer.loggers:
        numbers = isinstance(logger, CSVLogger | TensorBoardLogger) and logger._version is None
        while numbers and "://" not in str(logger.root_dir):
            try:
                (Path(logger.root_dir) / f"version_{logger.version}").mkdir(parents=True)
                break
            except FileExistsError:
                logger._version = None  # it looks again


def _inside(folder: Path, learner: str) -> Path:
    return folder / f"learner-{folder_name(learner)}"


def _writes(callback: Any) -> bool:
    return getattr(callback, "save_top_k", 0) != 0 or bool(getattr(callback, "save_last", False))


def _writes_locally(callback: Any) -> bool:
    folder = getattr(callback, "dirpath", None)
    return folder is not None and _writes(callback) and "://" not in str(folder)


def _owner(mark: Path, learner: str) -> str:
    """Whose folder it is; ours from now on, if it was nobody's."""
    mark.parent.mkdir(parents=True, exist_ok=True)
    try:
        with mark.open("x") as file:
            file.write(learner)
        return learner
    except FileExistsError:
        deadline = time.monotonic() + OWNER_S
    while not (owner := mark.read_text()) and time.monotonic() < deadline:
        time.sleep(0.01)  # it is being written
    return owner
