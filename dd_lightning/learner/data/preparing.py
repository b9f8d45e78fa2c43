"""Keeps copies of a script that share a folder from preparing their data at the same time.

It uses file locks, which the kernel releases when a process dies. So a wait lasts only as long as
another living process prepares the data, and after a crash the next copy takes over.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import hashlib
import logging
import os
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path, PurePath
from typing import IO, Any

from dd_lightning.lightnings import PACKAGES
from dd_lightning.scheduler import RUN_CONFIG

log = logging.getLogger(__name__)

_is_in_block = ContextVar("is_in_block", default=False)  # a nested block must not wait
_calls: Counter[str] = Counter()  # of each hook in this process
_in_use: list[IO[bytes]] = []  # locks that say, while this process lives, that its data is ready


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


def guard_hook(owner: Any) -> None:
    """Put the next call of a module's or data module's `prepare_data` under the lock."""
    home = getattr(getattr(owner, "prepare_data", None), "__module__", None) or ""
    is_users = home and not home.startswith((*PACKAGES, "dd_lightning."))  # our tasks lock
    if is_users and "prepare_data" not in vars(owner):
        vars(owner)["prepare_data"] = functools.partial(_prepare, owner)


def release_hook(owner: Any) -> None:
    """Undo `guard_hook`. Lightning calls the hook on some ranks only."""
    if getattr(getattr(owner, "prepare_data", None), "func", None) is _prepare:
        del vars(owner)["prepare_data"]


def _prepare(owner: Any) -> None:
    """Call the hook, unless another copy in this run has called it with the same settings.

    A hook that sets attributes runs in every copy, one after the other.
    """
    release_hook(owner)
    run, before = os.environ.get(RUN_CONFIG), dict(vars(owner))
    is_for_all = run and not owner.prepare_data_per_node
    folder = Path(run or "").parent / ".locks" if is_for_all else _machines_folder()
    with _turn(folder, "hook") as has_lock:
        if not (run and has_lock):
            owner.prepare_data()
            return
        settings = f"{type(owner).__qualname__} {_settings(before)}"
        _calls[settings] += 1
        _in_use.append(ready := _lock_file(folder, f"{run} {settings} {_calls[settings]}"))
        if _try_lock(ready):  # nobody uses such data
            fcntl.flock(ready, fcntl.LOCK_UN)
            owner.prepare_data()
        else:
            log.warning("prepare_data is skipped, since another learner has run it in this folder")
        if all(name in before and before[name] is value for name, value in vars(owner).items()):
            fcntl.flock(ready, fcntl.LOCK_SH)


def _settings(value: Any, depth: int = 3) -> Any:
    """Return the names, paths and numbers in a value, by which copies may differ in their data."""
    if isinstance(value, str | PurePath | int | float):
        return value
    if depth and isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        return [_settings(one, depth - 1) for one in items]
    return None


@contextlib.contextmanager
def _turn(folder: Path, name: str) -> Iterator[bool]:
    """Hold the lock of the working directory. Yields False if the file system has no locks."""
    with contextlib.ExitStack() as stack:
        has_lock = True
        try:
            file = stack.enter_context(_lock_file(folder, name))
            if not _try_lock(file):
                log.warning("waiting for another process that prepares data in %s", Path.cwd())
                fcntl.flock(file, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a fork may keep the file open
        except OSError as error:
            log.warning("other learners may prepare their data at the same time: %s", error)
            has_lock = False
        yield has_lock


def _try_lock(file: IO[bytes]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _lock_file(folder: Path, name: str) -> IO[bytes]:
    folder.mkdir(mode=0o700, exist_ok=True)
    digest = hashlib.sha256(os.fsencode(f"{Path.cwd()} {name}")).hexdigest()
    return (folder / digest[:32]).open("a+b")


@atexit.register
def _close_locks() -> None:
    while _in_use:
        _in_use.pop().close()


def _machines_folder() -> Path:
    return Path(tempfile.gettempdir(), f"dd-lightning-locks-{os.getuid()}")
