"""Advisory locks on open files, which the kernel releases when their process dies.

The package `filelock` does not do this job. Its `FileLock` has no shared mode, and empties the file
that it locks, while ours hold a sweep's job or a folder's writers. Its reader-writer locks do not
use `flock`, so they would not exclude a process of an earlier release.

NFS gives an exclusive lock only on a file that is open for writing. Every function raises OSError
on a file system without locks.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import time
from typing import IO, Any

File = IO[Any] | int  # an open file, or its descriptor
POLL_S = 0.1


def try_lock(
    file: File, timeout_s: float = 0.0, *, shared: bool = False, poll_s: float = POLL_S
) -> bool:
    """Take the lock. Return False if another holder keeps it for longer than `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(file, _mode(shared) | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(poll_s)


def lock(file: File, *, shared: bool = False) -> None:
    """Take the lock, waiting for as long as a living process holds it."""
    fcntl.flock(file, _mode(shared))


def unlock(file: File) -> None:
    """Release the lock. Closing the file is not enough while a forked process has it open."""
    fcntl.flock(file, fcntl.LOCK_UN)


def could_lock(file: File, timeout_s: float = 0.0, *, shared: bool = False) -> bool:
    """Return whether `try_lock` succeeds. The caller holds no lock on this file afterwards."""
    is_free = try_lock(file, timeout_s, shared=shared)
    unlock(file)
    return is_free


def lock_free_byte(file: File) -> int:
    """Lock the first byte that no other process has locked, and return its offset."""
    for offset in itertools.count():
        with contextlib.suppress(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
            return offset
    raise AssertionError("offsets do not end")


def _mode(shared: bool) -> int:
    return fcntl.LOCK_SH if shared else fcntl.LOCK_EX
