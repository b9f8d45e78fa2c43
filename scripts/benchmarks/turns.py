"""Times training loops that take turns, so that a machine whose speed drifts slows all alike.

Each loop is a process. After a turn it stops itself, with all its threads, and the next one goes
on. A learner's work in the background therefore falls into its own steps. Needs Linux with glibc.
"""

from __future__ import annotations

import ctypes
import gc
import json
import multiprocessing
import os
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

LONGEST_TURN_S = 600  # the first turn has the start-up and the warm-up, the last one the end
M_TRIM_THRESHOLD = -1  # of glibc's mallopt
M_MMAP_MAX = -4  # of glibc's mallopt

Loop = Callable[[Callable[[], None]], None]  # trains, and calls its argument after each turn


class Turn(NamedTuple):
    """A turn's duration by the clock, and the CPU time of all threads in it."""

    seconds: float
    cpu_s: float


def in_turns(loops: Sequence[Loop], warm_up: int) -> list[list[Turn]]:
    """Run the loops in forks of this process, and return each one's turns after the warm-up.

    Raises:
        RuntimeError: a loop failed, or a turn took more than `LONGEST_TURN_S`.
    """
    context = multiprocessing.get_context("fork")
    started: list[BaseProcess] = []
    with tempfile.TemporaryDirectory() as folder:
        files = [Path(folder, f"{index}.json") for index in range(len(loops))]
        try:
            running = []
            for loop, file in zip(loops, files, strict=True):
                started.append(context.Process(target=_play, args=(loop, warm_up, file)))
                started[-1].start()
                if _stops(started[-1]):
                    running.append(started[-1])
            while running:
                running = [process for process in running if _stops(_resumed(process))]
        finally:
            for process in started:
                process.kill()
                process.join()
        return [[Turn(*turn) for turn in json.loads(file.read_text())[warm_up:]] for file in files]


def _play(loop: Loop, warm_up: int, file: Path) -> None:
    turns: list[Turn] = []
    began = _now()

    def end_turn() -> None:
        nonlocal began
        ended = _now()
        turns.append(Turn(ended.seconds - began.seconds, ended.cpu_s - began.cpu_s))
        if len(turns) == warm_up:
            gc.collect()  # of what start-up left, which takes as long as many steps
        signal.alarm(0)
        signal.raise_signal(signal.SIGSTOP)
        signal.alarm(LONGEST_TURN_S)
        began = _now()

    _keep_freed_memory()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(LONGEST_TURN_S)
    loop(end_turn)
    file.write_text(json.dumps(turns))


def _keep_freed_memory() -> None:
    """Tell glibc not to return freed memory to the kernel.

    How much it returns after a step depends on the heap's layout, and the page faults that follow
    make equal loops differ by some percent.
    """
    libc = ctypes.CDLL("libc.so.6")
    libc.mallopt(M_TRIM_THRESHOLD, 2**31 - 1)
    libc.mallopt(M_MMAP_MAX, 0)


def _now() -> Turn:
    return Turn(time.perf_counter(), time.process_time())


def _resumed(process: BaseProcess) -> BaseProcess:
    assert process.pid is not None
    os.kill(process.pid, signal.SIGCONT)
    return process


def _stops(process: BaseProcess) -> bool:
    """Wait until a process has stopped itself after a turn. Return False if its loop has ended."""
    assert process.pid is not None
    change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    if change is not None and change.si_code == os.CLD_STOPPED:
        return True
    process.join()
    if process.exitcode:
        raise RuntimeError(f"a timed loop ended with status {process.exitcode}; see its output.")
    return False
