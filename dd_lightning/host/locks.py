"""Advisory locks on open files, which the kernel releases when their process dies.

The package `filelock` has no shared mode, which learners that read the same data need. On a file
system without locks it fails, or leaves a lock that a job restarted on another node cannot break.

NFS gives an exclusive lock only on a file that is open for writing. On a file system without locks
every lock is granted, and the process warns once. `are_supported` tells a caller that needs more.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import itertools
import logging
import time
from collections.abc import Callable
from typing import IO, Any

File = IO[Any] | int  # an open file, or its descriptor
POLL_S = 0.1
ENOTSUPP = 524  # the kernel's own number, which Cray's DVS passes on
UNSUPPORTED = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, ENOTSUPP)
log = logging.getLogger(__name__)


def are_supported(file: File) -> bool:
    """Return whether the file system has locks. The caller must hold none on this file."""
    try:
        is_supported = _flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    unlock(file)
    return is_supported


def try_lock(
    file: File, timeout_s: float = 0.0, *, shared: bool = False, poll_s: float = POLL_S
) -> bool:
    """Take the lock. Return False if another holder keeps it for longer than `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        with contextlib.suppress(BlockingIOError):
            _flock(file, _mode(shared) | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(poll_s)


def lock(file: File, *, shared: bool = False) -> None:
    """Take the lock, waiting for as long as a living process holds it."""
    _flock(file, _mode(shared))


def unlock(file: File) -> None:
    """Release the lock. Closing the file is not enough while a forked process has it open."""
    _flock(file, fcntl.LOCK_UN)


def could_lock(file: File, timeout_s: float = 0.0, *, shared: bool = False) -> bool:
    """Return whether `try_lock` succeeds. The caller holds no lock on this file afterwards."""
    is_free = try_lock(file, timeout_s, shared=shared)
    unlock(file)
    return is_free


def lock_free_byte(file: File) -> int:
    """Lock the first byte that no other process has locked, and return its offset."""
    for offset in itertools.count():
        with contextlib.suppress(BlockingIOError):
            _call(fcntl.lockf, file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
            return offset
    raise AssertionError("offsets do not end")


def _flock(file: File, operation: int) -> bool:
    return _call(fcntl.flock, file, operation)


def _call(function: Callable[..., object], *arguments: object) -> bool:
    """Call a function that locks. Return False if the file system has no locks."""
    try:
        function(*arguments)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        _warn_without_locks()
        return False
    return True


@functools.cache  # once
def _warn_without_locks() -> None:
    log.warning(
        "This file system has no locks (flock). So a second syncer in a run's folder is not "
        "refused, and ends the first; parallel jobs of a sweep may share a folder or a GPU; and "
        "learners may prepare their data at the same time."
    )


def _mode(shared: bool) -> int:
    return fcntl.LOCK_SH if shared else fcntl.LOCK_EX
