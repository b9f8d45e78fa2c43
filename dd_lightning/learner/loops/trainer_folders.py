"""Applies the rule of `folders.py` to what Lightning's Trainer writes and reads.

Rank 0 decides, and tells the others. Lightning has no hook for `log_dir`, for the search of
`ckpt_path="last"` or for `load_from_checkpoint`, so `wrap_lightning` wraps these three. The
wrappers change nothing in a process without a learner.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from types import NoneType
from typing import Any

from dd_lightning.learner import checkpoints
from dd_lightning.learner.data.preparing import note_own
from dd_lightning.learner.folders import Places
from dd_lightning.learner.group import of_rank_zero
from dd_lightning.learner.lightning import (
    TorchCheckpointIO,
    Trainer,
    TrainerFn,
    _CheckpointConnector,
    saving,
)

_ORIGINAL: dict[str, Any] = {}  # what the wrappers have replaced


def _decided(trainer: Any, decide: Callable[[], Any]) -> Any:
    """Return on all ranks what rank 0 decides, for which it may wait for the syncer."""
    decision = []

    def note() -> None:
        decision.append(decide())

    if trainer.strategy._is_group:
        of_rank_zero(note, NoneType)
    else:
        note()
    return trainer.strategy.broadcast(decision[0] if decision else None)


def place_logs(trainer: Any, places: Places) -> None:
    """Settle the loggers' folders. The checkpoints' default folder does not move with them.

    All ranks call it.
    """

    def place() -> None:
        for callback in trainer.checkpoint_callbacks:
            resolve = getattr(callback, "_ModelCheckpoint__resolve_ckpt_dir", None)
            if resolve and getattr(trainer.logger, "_version", None) is not None:
                callback.dirpath = resolve(trainer)
        for logger in trainer.loggers:
            places.place_logger(logger)

    _decided(trainer, place)


def place_checkpoints(trainer: Any, places: Places) -> None:
    """Settle the folder of each checkpoint callback that has one. All ranks call it."""

    def place(given: Any) -> Any:
        if given is None:
            return None
        folder = places.folder(given)
        checkpoints.remove_unfinished(Path(folder))
        return folder

    for callback in trainer.checkpoint_callbacks:
        writes = getattr(callback, "save_top_k", 0) or getattr(callback, "save_last", False)
        if writes and hasattr(callback, "dirpath"):
            callback.dirpath = _decided(trainer, functools.partial(place, callback.dirpath))


def reads_torch_files(strategy: Any) -> bool:
    """Return whether checkpoints are torch's, which can be verified, and not in a user's format."""
    plugin = strategy.checkpoint_io
    plugin = getattr(plugin, "checkpoint_io", plugin)  # inside the asynchronous one
    return type(plugin).load_checkpoint is TorchCheckpointIO.load_checkpoint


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
    note_own()
    folder = _ORIGINAL["log_dir"].fget(trainer)
    is_placed = hasattr(trainer.logger, "_get_next_version")
    if is_placed or not (_is_learner(trainer) and trainer.strategy.places_log_dir):
        return folder
    return _decided(trainer, lambda: Places.of(trainer.strategy.options).folder(folder))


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
        given = checkpoint_path() if is_search else checkpoint_path

        def choose() -> tuple[bool, Any]:
            found = _usable(trainer, given, is_search) if given else given
            return is_search or found != given, found

        is_decided, found = _decided(trainer, choose)
        checkpoint_path = found if is_decided else given
    _ORIGINAL["_restore_modules_and_callbacks"](connector, checkpoint_path, *args, **kwargs)


def _usable(trainer: Any, given: Any, is_search: bool) -> Any:
    """Return this learner's checkpoint for a path, or the one to take in place of a damaged one.

    Raises:
        CheckpointRefused: it is damaged, and the script wants no other.
    """
    places = Places.of(trainer.strategy.options)
    if is_search and Path(given).exists() and places.is_earlier(path := Path(given)):
        given = str(path.parent.with_name(path.name))  # what the script would find alone
        if not Path(given).exists():
            return None
    found = places.to_load(given)
    path = Path(found)
    if not path.exists() or not reads_torch_files(trainer.strategy) or checkpoints.whole(path):
        return found  # Lightning reads a URL, and reports a missing file
    is_resumed = trainer.state.fn == TrainerFn.FITTING
    if not (is_search or (is_resumed and _is_last_of_callback(trainer, path))):
        raise checkpoints.damaged(path)
    others = (other for other in path.parent.glob("*.ckpt") if other.exists() and other != path)
    newest = sorted(others, key=lambda other: other.stat().st_mtime_ns, reverse=True)
    own = [other for other in newest if not places.is_earlier(other)]
    taken = checkpoints.first_whole([path, *own], checkpoints.whole)
    return taken and str(taken)


def _is_last_of_callback(trainer: Any, path: Path) -> bool:
    return any(
        path.stem == getattr(callback, "CHECKPOINT_NAME_LAST", None)
        and path.parent.resolve()
        == Path(getattr(callback, "dirpath", None) or os.devnull).resolve()
        for callback in trainer.checkpoint_callbacks
    )


def _load_own(path: Any, *arguments: Any, **options: Any) -> Any:
    if (places := Places.latest()) is not None:
        path = places.to_load(path)
        checkpoints.require_whole(path)
    return _ORIGINAL["pl_load"](path, *arguments, **options)


@functools.cache
def wrap_lightning() -> None:
    """Put the wrappers in place, once."""
    for owner, name, wrapper in (
        (Trainer, "log_dir", property(_own_log_dir, doc=Trainer.log_dir.__doc__)),
        (_CheckpointConnector, "_parse_ckpt_path", _search_later),
        (_CheckpointConnector, "_restore_modules_and_callbacks", _restore_found),
        (saving, "pl_load", _load_own),
    ):
        _ORIGINAL.setdefault(name, getattr(owner, name))
        setattr(owner, name, wrapper)
