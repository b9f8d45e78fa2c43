"""Keeps copies of a script that share a folder from reading data that another one prepares.

It uses file locks, which the kernel releases when a process dies. So a wait lasts only as long as
another living process prepares the data, and after a crash the next copy takes over.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import hashlib
import itertools
import logging
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import IO, Any, NamedTuple

import torch
from torch.nn.parameter import is_lazy

from dd_lightning.host.locks import are_supported, could_lock, lock, try_lock, unlock
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.checkpoints import packed, restore_rng, rng_states, unpacked
from dd_lightning.learner.data.randomness import is_same_state
from dd_lightning.lightnings import PACKAGES
from dd_lightning.scheduler import RUN_CONFIG

log = logging.getLogger(__name__)

SETTLE_S = 1.0  # for a loader's workers and the other ranks to end the reads that they have begun
MOST_WAIT_S = 600.0  # between a preparing and a training copy; ranks wait 1800 s for each other
IN_VAIN = "prepare_data runs while another learner reads its data, after a wait of %g s"
PAUSES = (
    "this learner pauses, because another one's prepare_data may overwrite files that it reads. "
    'To avoid that, set attributes in `setup`, and pass prepare_data="once"'
)
SKIPPED = (
    "prepare_data is skipped, since another learner has run it here. If each copy prepares files "
    'of its own, pass prepare_data="each"'
)
DEPTH = 4  # of the containers and objects inside an attribute, in which a change is seen
MOST_ITEMS = 200  # that are compared in each of them
_calls: Counter[str] = Counter()  # of each hook in this process
_ready = contextlib.ExitStack()  # locks that say, while this process lives, that its data is ready
atexit.register(_ready.close)
_is_in_block = ContextVar("is_in_block", default=False)  # a nested block must not wait
_asked_for_own = ContextVar("asked_for_own", default=False)


def note_own() -> None:
    """Note that the script asks for this learner's own path or data. A hook that does so cannot
    stand for the hook of another copy."""
    _asked_for_own.set(True)


@contextlib.contextmanager
def one_at_a_time() -> Iterator[None]:
    """Let the processes that were started in this folder on this machine take turns::

        with dd_lightning.one_at_a_time():
            data = MNIST("data", download=True)

    The first one downloads, and the others then find the files. Make no collective call in the
    block. Lightning's `prepare_data` and Fabric's `rank_zero_first` need no such block.
    """
    if _is_in_block.get():
        yield
        return
    outside = _is_in_block.set(True)
    try:
        with _turn(_machines_folder(), "block"):
            yield
    finally:
        _is_in_block.reset(outside)


class _Locks(NamedTuple):
    """The lock files of the copies in one working directory."""

    reading: IO[bytes]  # shared by copies that may be reading their data
    overwriting: IO[bytes]  # held by a copy that wants the others to stop reading


class SharedData:
    """Orders one Trainer's calls of `prepare_data` with those of other copies of the script.

    A copy skips a call that a living copy has made. Else it calls the hook, while the others pause.

    Args:
        mode: the option `prepare_data`.
    """

    def __init__(self, syncer: str = "", mode: str = "auto") -> None:
        self.is_preparing = False
        self._run = os.environ.get(RUN_CONFIG) or syncer
        self._mode = mode
        self._locks: dict[Path, _Locks] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()

    def guard_hook(self, owner: Any) -> None:
        """Take over the next call of a module's or data module's `prepare_data`."""
        home = getattr(getattr(owner, "prepare_data", None), "__module__", None) or ""
        is_users = home and not home.startswith((*PACKAGES, "dd_lightning."))  # our tasks lock
        if is_users and "prepare_data" not in vars(owner):
            vars(owner)["prepare_data"] = functools.partial(self._prepare, owner)

    def release_hook(self, owner: Any) -> None:
        """Undo `guard_hook`. Lightning calls the hook on some ranks only."""
        if getattr(getattr(owner, "prepare_data", None), "func", None) == self._prepare:
            del vars(owner)["prepare_data"]

    @contextlib.contextmanager
    def not_reading(self) -> Iterator[None]:
        """Let other copies overwrite files during a `with` block, and wait for them at its end.

        Every wait for another learner belongs in such a block, since that one may be preparing.
        """
        for locks in self._locks.values():
            unlock(locks.reading)
        yield
        for locks in self._locks.values():
            if not could_lock(locks.overwriting, shared=True):
                tell(PAUSES)
                if not could_lock(locks.overwriting, MOST_WAIT_S, shared=True):
                    log.warning(IN_VAIN, MOST_WAIT_S)
                    self.close()
                    return
            try_lock(locks.reading, MOST_WAIT_S, shared=True)

    def close(self) -> None:
        """Say that this copy reads no more."""
        while self._locks:
            for file in self._locks.popitem()[1]:
                unlock(file)  # a fork may keep the file open
                file.close()

    def _prepare(self, owner: Any) -> None:
        """Call the hook in turn with this machine's other copies, or with those of all machines."""
        self.release_hook(owner)
        run = os.environ.get(RUN_CONFIG)
        is_for_all = run and not owner.prepare_data_per_node
        folder = Path(run or "").parent / ".locks" if is_for_all else _machines_folder()
        folders = {folder, *self._locks}
        self.close()  # the copy whose turn it is may be waiting for this one's locks
        self.is_preparing = True
        try:
            with _turn(folder, "hook") as has_locks:
                if not (has_locks and self._run):
                    owner.prepare_data()
                    return
                for place in folders:
                    self._locks[place] = _Locks(*(_open(place, name) for name in _Locks._fields))
                self._call_or_skip(owner, folder)
                for locks in self._locks.values():
                    try_lock(locks.reading, MOST_WAIT_S, shared=True)
        finally:
            self.is_preparing = False

    def _call_or_skip(self, owner: Any, folder: Path) -> None:
        """Call the hook, unless a living copy has made the same call.

        Such a copy holds a shared lock on the call's record. The record has the random generators
        from before and after the call, so that a copy which skips it can follow them.
        """
        key = f"{type(owner).__qualname__} {'' if self._mode == 'once' else sys.argv}"
        _calls[key] += 1
        record = _ready.enter_context(_open(folder, f"{self._run} {key} call {_calls[key]}"))
        if self._mode != "each" and not could_lock(record):
            tell(SKIPPED)
            record.seek(0)
            _advance_generators(**unpacked(record.read()))
            lock(record, shared=True)
            return
        before = _generators()
        attributes = _attributes(owner)
        _asked_for_own.set(False)
        with _alone(self._locks[folder]):
            owner.prepare_data()
        is_for_all = not _asked_for_own.get() and _are_same(attributes, _attributes(owner))
        if self._mode == "once" or (self._mode == "auto" and is_for_all):
            record.truncate(0)
            record.write(packed({"before": before, "after": _generators()}))
            lock(record, shared=True)
        else:
            record.close()


@contextlib.contextmanager
def _alone(locks: _Locks) -> Iterator[None]:
    """Keep the other copies from reading. Each stops at its next step, or before its first."""
    lock(locks.overwriting)
    try:
        if not try_lock(locks.reading):
            tell("prepare_data waits until the other learners in this folder pause")
            if not try_lock(locks.reading, MOST_WAIT_S):
                log.warning(IN_VAIN, MOST_WAIT_S)
            time.sleep(SETTLE_S)
        yield
    finally:
        for file in locks:
            unlock(file)


def _attributes(owner: Any) -> list[Any]:
    """Return the objects that a hook's owner holds, and those of its class and its module."""
    own = {name: value for name, value in vars(owner).items() if name.strip("_") != "trainer"}
    scopes = vars(type(owner)), getattr(owner.prepare_data, "__globals__", {})
    outer = [value for scope in scopes for name, value in scope.items() if name[:2] != "__"]
    values = list(own.values())
    if isinstance(owner, torch.nn.Module):
        values += [*owner.parameters(), *owner.buffers()]
    return [*outer, *(part for value in values for part in _parts(value, DEPTH))]


def _parts(value: Any, depth: int) -> Iterator[Any]:
    """Yield a value and what it holds. A number stands for a length or a tensor's version."""
    yield value
    if isinstance(value, torch.Tensor):
        yield 0 if is_lazy(value) or value.is_inference() else value._version
    elif depth and not isinstance(value, type | ModuleType | logging.Logger):
        is_container = isinstance(value, dict | list | tuple | set)
        items = value if is_container else getattr(value, "__dict__", ())
        yield len(items)
        for item in itertools.islice(
            items.values() if isinstance(items, dict) else items, MOST_ITEMS
        ):
            yield from _parts(item, depth - 1)


def _are_same(before: list[Any], after: list[Any]) -> bool:
    return len(before) == len(after) and all(
        old is new or (type(old) is int and type(new) is int and old == new)
        for old, new in zip(before, after, strict=True)
    )


def _generators() -> dict[str, Any]:
    return rng_states() | {"seed": torch.initial_seed()}


def _advance_generators(before: dict[str, Any], after: dict[str, Any]) -> None:
    """Leave the generators that a skipped hook uses as it has left them, for a split may follow.

    If torch's has a seed of this learner's own, it stays as it is, unless the hook seeds it.
    """
    own = rng_states()
    follows_torch = before["seed"] != after["seed"] or is_same_state(own["torch"], before["torch"])
    for name in ("python", "numpy", *["torch"] * follows_torch):
        if not is_same_state(before[name], after[name]):
            own[name] = after[name]
    restore_rng(own)


@contextlib.contextmanager
def _turn(folder: Path, name: str) -> Iterator[bool]:
    """Hold the lock of the working directory. Yields False if the file system has no locks."""
    with contextlib.ExitStack() as stack:
        has_locks = True
        try:
            file = stack.enter_context(_open(folder, name))
            has_locks = are_supported(file)
            if not try_lock(file):
                tell(f"waiting for another process that prepares data in {Path.cwd()}")
                lock(file)
            stack.callback(unlock, file)  # a fork may keep the file open
        except OSError as error:
            log.warning("other learners may prepare their data at the same time: %s", error)
            has_locks = False
        yield has_locks


def _open(folder: Path, name: str) -> IO[bytes]:
    folder.mkdir(mode=0o700, exist_ok=True)
    digest = hashlib.sha256(os.fsencode(f"{Path.cwd()} {name}")).hexdigest()
    return (folder / digest[:32]).open("a+b", buffering=0)


def _machines_folder() -> Path:
    return Path(tempfile.gettempdir(), f"dd-lightning-locks-{os.getuid()}")
