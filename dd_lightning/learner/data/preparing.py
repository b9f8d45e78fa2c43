"""Keeps copies of a script that share a folder from preparing their data at the same time.

It uses file locks, which the kernel releases when a process dies. So a wait lasts only as long as
another living process prepares the data, and after a crash the next copy takes over.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import logging
import os
import tempfile
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from dd_lightning.lightnings import PACKAGES
from dd_lightning.scheduler import RUN_CONFIG

log = logging.getLogger(__name__)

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
    """Call the hook in turn with this machine's other copies, or with those of all machines."""
    release_hook(owner)
    run = os.environ.get(RUN_CONFIG)
    is_for_all = run and not owner.prepare_data_per_node
    with _turn(Path(run or "").parent / ".locks" if is_for_all else _machines_folder(), "hook"):
        owner.prepare_data()


@contextlib.contextmanager
def _turn(folder: Path, name: str) -> Iterator[None]:
    """Hold the lock of the working directory, or warn if the file system has no locks."""
    digest = hashlib.sha256(os.fsencode(f"{Path.cwd()} {name}")).hexdigest()
    with contextlib.ExitStack() as stack:
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            file = stack.enter_context((folder / digest[:32]).open("a+b"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                log.warning("waiting for another process that prepares data in %s", Path.cwd())
                fcntl.flock(file, fcntl.LOCK_EX)
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a fork may keep the file open
        except OSError as error:
            log.warning("other learners may prepare their data at the same time: %s", error)
        yield


def _machines_folder() -> Path:
    return Path(tempfile.gettempdir(), f"dd-lightning-locks-{os.getuid()}")
