"""A stall timeout, for work whose duration grows with the model, such as saving a checkpoint.

It runs out only while the watched processes read and write next to nothing.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

import psutil

AT_START_BYTES = 1 << 18  # more than a process that hangs before it serves writes to its log
AT_END_BYTES = 1 << 25  # more than one that only serves writes to its status and its tape
WRITTEN_BYTES = 1 << 20  # more than a learner that saves nothing writes to its log
FLUSH_RATE = 200e6  # bytes a second, at which the kernel is expected to empty its page cache
MOST_CACHED_BYTES = 1 << 38  # that the kernel may still have to write when a file is complete


def bytes_moved(pid: int) -> tuple[int, int]:
    """Return the bytes that a process has read or loaded, and those that it has written.

    Both are 0 where the kernel does not tell, so that a `Patience` is a plain timeout there.
    """
    try:
        process = psutil.Process(pid)
        io = process.io_counters()
        return io.read_chars + io.read_bytes + process.memory_info().rss, io.write_chars
    except (psutil.Error, AttributeError, ValueError):  # it has ended, or this is not Linux
        return 0, 0


def family(leader: int) -> set[int]:
    """Return the living processes of a session, and those that they have started in others."""
    found: set[psutil.Process] = set()
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):  # it has just ended
            if os.getsid(pid) == leader and (member := psutil.Process(pid)) not in found:
                found |= {member, *member.children(recursive=True)}  # torchrun makes sessions
    return {process.pid for process in found if _is_alive(process)}


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


class Patience:
    """Runs out when some processes have moved less than `least_bytes` for `timeout_s`.

    An fsync shows no progress, so what they have written adds the time that a slow disk needs.

    Args:
        moved: returns `bytes_moved` of each of the processes.
        least_written: so many written bytes are progress too, as on a very slow disk.
    """

    def __init__(
        self,
        timeout_s: float,
        moved: Callable[[], list[tuple[int, int]]],
        least_bytes: int = AT_END_BYTES,
        clock: Callable[[], float] = time.monotonic,
        least_written: int = AT_END_BYTES,
    ) -> None:
        self._timeout_s = timeout_s
        self._moved = moved
        self._least_bytes = least_bytes
        self._clock = clock
        self._until_s = clock() + timeout_s
        self._seen, self._written_before = self._count()
        self._least_written = least_written
        self._written = self._written_before

    def _count(self) -> tuple[int, int]:
        by_process = self._moved()
        return sum(map(sum, by_process)), sum(written for _, written in by_process)

    def is_over(self) -> bool:
        """Look at the processes, and return whether to give them up."""
        now = self._clock()
        (moved, written) = self._count()
        has_written = abs(written - self._written) >= self._least_written
        if has_written or abs(moved - self._seen) >= self._least_bytes:  # they fall when one ends
            cached = min(max(0, written - self._written_before), MOST_CACHED_BYTES)
            self._seen = moved
            self._written = written
            self._until_s = max(self._until_s, now + self._timeout_s + cached / FLUSH_RATE)
        return now > self._until_s
