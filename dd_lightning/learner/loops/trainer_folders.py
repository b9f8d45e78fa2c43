"""Applies the rule of `folders.py` to what Lightning's Trainer writes and reads.

Rank 0 decides, and tells the others. Lightning has no hook for `log_dir`, for the search of
`ckpt_path="last"` or for `load_from_checkpoint`, so `wrap_lightning` wraps these three. The
wrappers change nothing in a process without a learner.
"""

from __future__ import annotations

import functools
import os
from pathlib import Path
from typing import Any

from dd_lightning.learner import checkpoints
from dd_lightning.learner.folders import Places
from dd_lightning.learner.lightning import Trainer, _CheckpointConnector, saving

_ORIGINAL: dict[str, Any] = {}  # what the wrappers have replaced


def place_logs(trainer: Any, places: Places) -> None:
    """Settle the loggers' folders. The checkpoints' default folder does not move with them."""
    for callback in trainer.checkpoint_callbacks:
        resolve = getattr(callback, "_ModelCheckpoint__resolve_ckpt_dir", None)
        if resolve and getattr(trainer.logger, "_version", None) is not None:
            callback.dirpath = resolve(trainer)
    for logger in trainer.loggers:
        places.place_logger(logger)


def place_checkpoints(trainer: Any, places: Places) -> None:
    """Settle the folder of each checkpoint callback that has one. All ranks call it."""
    for callback in trainer.checkpoint_callbacks:
        writes = getattr(callback, "save_top_k", 0) or getattr(callback, "save_last", False)
        if writes and hasattr(callback, "dirpath"):
            if trainer.is_global_zero and callback.dirpath is not None:
                callback.dirpath = places.folder(callback.dirpath)
                checkpoints.remove_unfinished(Path(callback.dirpath))
            callback.dirpath = trainer.strategy.broadcast(callback.dirpath)


def is_of_callback(trainer: Any, path: Any) -> bool:
    """Return whether a checkpoint callback saves this file, into the folder that it was given."""
    return any(
        path in (getattr(callback, "last_model_path", ""), getattr(callback, "best_model_path", ""))
        or path in getattr(callback, "best_k_models", ())
        for callback in trainer.checkpoint_callbacks
        if Path(path).is_relative_to(getattr(callback, "dirpath", None) or os.devnull)
    )


def _is_learner(trainer: Any) -> bool:
    return hasattr(trainer.strategy, "places_log_dir")


def _own_log_dir(trainer: Any) -> Any:
    """Return `log_dir`. Where no logger has a folder in it, it is marked when it is first used."""
    folder = _ORIGINAL["log_dir"].fget(trainer)
    is_placed = hasattr(trainer.logger, "_get_next_version")
    if is_placed or not (_is_learner(trainer) and trainer.strategy.places_log_dir):
        return folder
    if trainer.is_global_zero:
        folder = Places.of(trainer.strategy.options).folder(folder)
    return trainer.strategy.broadcast(folder)


def _search_later(
    connector: Any, state_fn: Any, ckpt_path: Any, model_provided: bool, model_connected: bool
) -> Any:
    """Put off the search for a checkpoint until the ranks have met and the folders are settled."""
    arguments = connector, state_fn, ckpt_path, model_provided, model_connected
    is_search = ckpt_path in ("last", "hpc") or (ckpt_path is None and model_provided)
    if is_search and _is_learner(connector.trainer):
        return functools.partial(_ORIGINAL["_parse_ckpt_path"], *arguments)
    return _ORIGINAL["_parse_ckpt_path"](*arguments)


def _restore_found(connector: Any, checkpoint_path: Any = None, *args: Any, **kwargs: Any) -> None:
    """Make the search that `_search_later` has put off, and restore rank 0's choice."""
    trainer = connector.trainer
    if _is_learner(trainer):
        is_search = isinstance(checkpoint_path, functools.partial)
        found = given = checkpoint_path() if is_search else checkpoint_path
        if given and trainer.is_global_zero:
            places = Places.of(trainer.strategy.options)
            found = places.to_load(_usable(given, places) if is_search else given)
        is_decided, found = trainer.strategy.broadcast((is_search or found != given, found))
        checkpoint_path = found if is_decided else given
    _ORIGINAL["_restore_modules_and_callbacks"](connector, checkpoint_path, *args, **kwargs)


def _usable(found: str, places: Places) -> str | None:
    """Return the checkpoint that a search has found, or the one to take in its place."""
    path: Path | None = Path(found)
    if not (path and path.exists()):  # a URL
        return found
    if places.is_earlier(path):  # so this learner finds what the script would find alone
        path = path.parent.with_name(path.name)
    elif path.is_dir() and not checkpoints.whole(path):  # a node was lost with its shards
        path = checkpoints.newest_whole(path.parent)
    return str(path) if path and path.exists() else None


def _load_own(path: Any, *arguments: Any, **options: Any) -> Any:
    places = Places.latest()
    return _ORIGINAL["pl_load"](
        path if places is None else places.to_load(path), *arguments, **options
    )


@functools.cache
def wrap_lightning() -> None:
    """Put the wrappers in place, once. `patches.py` lists them."""
    for owner, name, wrapper in (
        (Trainer, "log_dir", property(_own_log_dir, doc=Trainer.log_dir.__doc__)),
        (_CheckpointConnector, "_parse_ckpt_path", _search_later),
        (_CheckpointConnector, "_restore_modules_and_callbacks", _restore_found),
        (saving, "pl_load", _load_own),
    ):
        _ORIGINAL.setdefault(name, getattr(owner, name))
        setattr(owner, name, wrapper)
