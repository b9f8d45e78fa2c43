"""Tells when the machine itself stood still, as a virtual one does while its host runs others.

Two processes on each core. One of the highest priority sleeps in short naps: if it wakes late,
nothing ran there. One of the lowest keeps the core busy, since a host is slow to wake an idle one.
Each ends with the process that began it.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

NAP_S = 0.002
LATE_S = 0.005  # less is no stall
CORES = 2


class Stalls(list[tuple[float, float]]):
    """From when to when some core stood still, by `time.monotonic`."""

    def within(self, begin_s: float, end_s: float) -> float:
        """Seconds of that time."""
        total = 0.0
        for from_s, to_s in sorted(self):
            if (overlap := min(to_s, end_s) - max(from_s, begin_s)) > 0:
                total, begin_s = total + overlap, to_s
        return total


@contextmanager
def watched() -> Iterator[Stalls]:
    """Holds this thread, and what it starts, to `CORES`. Their stalls are known afterwards."""
    stalls, allowed = Stalls(), os.sched_getaffinity(0)
    cores = sorted(allowed)[:CORES]
    with ExitStack() as close:
        os.sched_setaffinity(0, cores)
        close.callback(os.sched_setaffinity, 0, allowed)
        helpers = []
        for arguments in [(role, str(core)) for role in ("watch", "spin") for core in cores]:
            command = [sys.executable, "-I", __file__, *arguments]
            helpers.append(close.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            close.callback(helpers[-1].kill)
        yield stalls
        for helper in helpers:
            assert helper.poll() is None, "a helper has ended; its own message is above"
            helper.kill()
            stalls += [tuple(map(float, line.split())) for line in helper.stdout]


def main(role: str, core: int) -> None:
    """Watch or spin on that core."""
    parent = os.getppid()
    os.sched_setaffinity(0, [core])
    policy, priority = (os.SCHED_FIFO, 50) if role == "watch" else (os.SCHED_IDLE, 0)
    os.sched_setscheduler(0, policy, os.sched_param(priority))
    while os.getppid() == parent:
        if role == "watch":
            due_s = time.monotonic() + NAP_S
            time.sleep(NAP_S)
            if (now := time.monotonic()) > due_s + LATE_S:
                print(due_s, now, flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
