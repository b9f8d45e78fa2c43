"""Finds the files that native libraries such as h5py rewrite, which Python does not report.

A thread looks at the process's open files. So it finds a write only once that has begun, and can
miss a file that is open for a moment.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import stat
import struct
import threading
import time
from collections.abc import Callable, Iterator

POLL_S = 0.002
OPEN_FILES = "/proc/self/fd"
CLOCK_REALTIME_COARSE = 5  # the kernel stamps files by this clock
AT_FDCWD = -100
STATX_BTIME = 0x800
STATX = struct.Struct("=I76xqI164x")  # the mask of valid fields, and the time of birth


@contextlib.contextmanager
def on_open_rewrite(action: Callable[[str], None]) -> Iterator[None]:
    """Call `action` in a thread with each older file that the block is found to be changing."""
    began_ns = time.clock_gettime_ns(CLOCK_REALTIME_COARSE)
    known = {path for path, _ in _written_files()}  # such as the script's logs
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(POLL_S):
            for path, changed_ns in _written_files():
                if path not in known and changed_ns >= began_ns:
                    known.add(path)
                    if _existed_before(path, began_ns):
                        action(path)

    thread = threading.Thread(target=watch, name="dd-native-writes", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _written_files() -> Iterator[tuple[str, int]]:
    """Yield the files that are open for writing but not appending, with their times of change."""
    for number in os.listdir(OPEN_FILES):
        with contextlib.suppress(OSError):  # it was closed meanwhile
            flags = fcntl.fcntl(int(number), fcntl.F_GETFL)
            if flags & (os.O_WRONLY | os.O_RDWR) and not flags & os.O_APPEND:
                path = os.readlink(f"{OPEN_FILES}/{number}")
                status = os.stat(path)
                if stat.S_ISREG(status.st_mode):
                    yield path, status.st_mtime_ns


def _existed_before(path: str, time_ns: int) -> bool:
    """Where the system records no time of birth, every file counts as older."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    result = ctypes.create_string_buffer(STATX.size)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), 0, STATX_BTIME, result):
        return os.path.exists(path)
    mask, seconds, nanoseconds = STATX.unpack(result.raw)
    return not mask & STATX_BTIME or bool(seconds * 10**9 + nanoseconds < time_ns)
