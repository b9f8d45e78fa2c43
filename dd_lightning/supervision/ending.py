"""Ends processes, and gives those that are saving the time that they need."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence

from dd_lightning.host.waiting import wait_until
from dd_lightning.supervision.patience import AT_END_BYTES, WRITTEN_BYTES, Patience
from dd_lightning.supervision.processes import Process

POLL_S = 0.02
LEAVE_S = 600.0  # that a learner's last checkpoint may go without progress
MOST_LEAVE_S = 3600  # that it may take where nobody can see its progress
ORPHANS_S = 2.0  # that what an ended process has left running may go without progress
SAID_AFTER_S = 4.0  # that a launcher waits for a learner's checkpoint
AT_SECOND_CTRL_C = "at the second Ctrl-C"


def running(processes: Sequence[Process]) -> list[Process]:
    return [process for process in processes if not process.has_ended()]


def patience_with(
    processes: Sequence[Process],
    timeout_s: float,
    least_written: int = AT_END_BYTES,
    clock: Callable[[], float] = time.monotonic,
) -> Patience:
    """Return a timeout that runs out only while none of these processes makes progress."""
    return Patience(
        timeout_s,
        lambda: [process.bytes_moved() for process in processes],
        clock=clock,
        least_written=least_written,
    )


def end_all(
    processes: Sequence[Process],
    timeout_s: float,
    saving: Sequence[Process] = (),
    stall_s: float = 0.0,
) -> list[str]:
    """Tell processes to end, and return the names of those that had to be killed.

    They are killed after `timeout_s`, or, if later, once those in `saving` have ended or have made
    no progress for `stall_s`.
    """
    try:
        for process in processes:
            process.terminate()
        wait_until(lambda: not running(processes), timeout_s, POLL_S)
        patience = patience_with(saving, stall_s)
        wait_until(lambda: not running(saving) or patience.is_over())
    finally:  # also where a second Ctrl-C cuts the waiting short
        killed = kill_all(processes)
    return killed


def kill_all(processes: Sequence[Process]) -> list[str]:
    """Kill processes and all that they have started. Return the names of those that still ran."""
    names = [process.name for process in running(processes)]
    for process in processes:
        process.kill()
    return names


def end_learners(
    learners: Sequence[Process], say: Callable[[str], None], timeout_s: float = LEAVE_S
) -> None:
    """Tell learners to end, and wait for as long as they are saving.

    A learner is killed only after `timeout_s` without progress, or at a second Ctrl-C, and `say` is
    told of that.
    """
    why = f"after {timeout_s:g} s without progress"
    try:
        for learner in learners:
            if not learner.was_told:
                learner.terminate()
        _await_learners(learners, say, timeout_s)
    except KeyboardInterrupt:
        why = AT_SECOND_CTRL_C
        raise
    finally:
        kill_learners(learners, say, why)


def kill_learners(learners: Sequence[Process], say: Callable[[str], None], why: str) -> None:
    for name in kill_all(learners):
        say(f"{name} was killed {why}, so it may not have saved its last steps")


def _await_learners(
    learners: Sequence[Process], say: Callable[[str], None], timeout_s: float
) -> None:
    saving = patience_with(learners, timeout_s, WRITTEN_BYTES)
    for wait_s in (SAID_AFTER_S, math.inf):
        if wait_until(lambda: not running(learners) or saving.is_over(), wait_s):
            break
        names = ", ".join(learner.name for learner in running(learners))
        with contextlib.suppress(OSError):
            say(f"waits for {names} to save and end; Ctrl-C now would kill it")
    if running(learners):
        return
    # A script that spawns its ranks ends before them.
    orphans = patience_with(learners, min(ORPHANS_S, timeout_s), WRITTEN_BYTES)
    wait_until(lambda: not any(each.has_survivors() for each in learners) or orphans.is_over())
