"""Keeps copies of a script that share a folder from reading data that another one prepares.

It uses file locks, which the kernel releases when a process dies. So a wait lasts only as long as
another living process prepares the data, and after a crash the next copy takes over.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import hashlib
import logging
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch

from dd_lightning.host.locks import are_supported, could_lock, lock, try_lock, unlock
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.checkpoints import packed, restore_rng, rng_states, unpacked
from dd_lightning.learner.data.overwrites import before_first_overwrite
from dd_lightning.learner.data.randomness import is_same_state
from dd_lightning.learner.guesses.code import names_used
from dd_lightning.learner.guesses.prepare_inputs import inputs_digest
from dd_lightning.lightnings import PACKAGES
from dd_lightning.scheduler import RUN_CONFIG

log = logging.getLogger(__name__)

SETTLE_S = 1.0  # for a loader's workers and the other ranks to end the reads that they have begun
MOST_WAIT_S = 600.0  # between a preparing and a training copy; ranks wait 1800 s for each other
IN_VAIN = "prepare_data runs while another learner reads its data, after a wait of %g s"
PAUSES = (
    "this learner pauses, because another one's prepare_data may overwrite files that it reads. "
    'To avoid that, let the hook skip files that exist, or pass prepare_data="once"'
)
BESIDE_OTHERS = (
    "prepare_data runs while other learners in this folder train. They cannot pause in time for a "
    "native library such as h5py: before it rewrites a file, delete that with `Path.unlink`"
)
NOTICED_LATE = (
    "its prepare_data began to rewrite {path} through a native library before the other learners "
    "could pause, so they may have read a partial file. Let the hook skip files that exist, or "
    'delete them first with `Path.unlink`, or pass prepare_data="once".'
)
_calls: Counter[str] = Counter()  # of each hook in this process
_ready = contextlib.ExitStack()  # locks that say, while this process lives, that its data is ready
atexit.register(_ready.close)
_is_in_block = ContextVar("is_in_block", default=False)  # a nested block must not wait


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

    present: IO[bytes]  # shared by copies from their hook on
    setting_up: IO[bytes]  # shared by copies between their hook and their training
    reading: IO[bytes]  # shared by copies that may be reading their data
    overwriting: IO[bytes]  # held by a copy that wants the others to stop reading


class SharedData:
    """Orders one Trainer's calls of `prepare_data` with those of other copies of the script.

    Copies call the hook in turn, or skip a call that a living copy has made. A copy that trains
    goes on meanwhile, unless the hook is about to overwrite a file.

    Args:
        mode: the option `prepare_data`.
    """

    def __init__(self, syncer: str = "", mode: str = "auto") -> None:
        self.is_preparing = False
        self.warnings: list[str] = []  # for the run, which the learner joins later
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

    def begin_training(self) -> None:
        """Let other copies call their hooks from now on."""
        for locks in self._locks.values():
            unlock(locks.setting_up)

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
                    try_lock(locks.present, MOST_WAIT_S, shared=True)
                    try_lock(locks.setting_up, MOST_WAIT_S, shared=True)
                    try_lock(locks.reading, MOST_WAIT_S, shared=True)
        finally:
            self.is_preparing = False

    def _call_or_skip(self, owner: Any, folder: Path) -> None:
        """Call the hook, unless a living copy has made the same call.

        Such a copy holds a shared lock on the call's record. The record has the random generators
        from before and after the call, so that a copy which skips it can follow them.
        """
        key = self._key(owner)
        _calls[key] += 1
        record = _ready.enter_context(_open(folder, f"{self._run} {key} call {_calls[key]}"))
        attributes = dict(vars(owner))
        if could_lock(record):
            before = _generators()
            for path in _call(owner, self._locks[folder]):
                self.warnings.append(NOTICED_LATE.format(path=path))
            record.truncate(0)
            record.write(packed({"before": before, "after": _generators()}))
        else:
            tell("prepare_data is skipped, since another learner has run it here (prepare_data=)")
            record.seek(0)
            _advance_generators(owner, **unpacked(record.read()))
        sets_nothing = all(
            name in attributes and attributes[name] is value for name, value in vars(owner).items()
        )
        may_be_skipped = self._mode == "once" or (key and sets_nothing and key == self._key(owner))
        if may_be_skipped:
            lock(record, shared=True)
        else:
            record.close()

    def _key(self, owner: Any) -> str:
        """Return what calls have in common that can stand for each other; "" if none can."""
        if self._mode == "auto":
            return inputs_digest(owner, "prepare_data")
        return type(owner).__qualname__ if self._mode == "once" else ""


def _call(owner: Any, locks: _Locks) -> list[str]:
    """Call the hook, and return the files that it began to rewrite while others could read."""
    if could_lock(locks.present):
        owner.prepare_data()
        return []

    def stop_readers() -> None:
        lock(locks.overwriting)
        _take_from_others(locks.reading, "pause")
        time.sleep(SETTLE_S)

    try:
        _take_from_others(locks.setting_up, "have set up their data")
        tell(BESIDE_OTHERS)
        with before_first_overwrite(stop_readers) as noticed_late:
            owner.prepare_data()
        return noticed_late
    finally:
        for file in locks:
            unlock(file)


def _take_from_others(file: IO[bytes], awaited: str) -> None:
    if not try_lock(file):
        tell(f"prepare_data waits until the other learners in this folder {awaited}")
        if not try_lock(file, MOST_WAIT_S):
            log.warning(IN_VAIN, MOST_WAIT_S)


def _generators() -> dict[str, Any]:
    return rng_states() | {"seed": torch.initial_seed()}


def _advance_generators(owner: Any, before: dict[str, Any], after: dict[str, Any]) -> None:
    """Leave the generators that a skipped hook uses as it has left them, for a split may follow.

    A generator with a seed of this learner's own stays as it is, unless the hook seeds it.
    """
    own = rng_states()
    seeds_torch = before["seed"] != after["seed"]
    seeds_others = seeds_torch or "seed" in names_used(owner, ("prepare_data",))
    for name in ("python", "numpy", "torch"):
        is_seeded = seeds_torch if name == "torch" else seeds_others
        is_used = not is_same_state(before[name], after[name])
        if is_used and (is_seeded or is_same_state(own[name], before[name])):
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
