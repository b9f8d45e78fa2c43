"""Ends processes, and gives those that are saving the time that they need."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Sequence

from dd_lightning.host.patience import WRITTEN_BYTES, Patience, family
from dd_lightning.host.processes import Child

POLL_S = 0.02
LOOK_S = 0.2  # between two looks at the progress of processes that are ending
LEAVE_S = 600.0  # that a learner's last checkpoint may go without progress
MOST_LEAVE_S = 3600  # that it may take where nobody can see its progress
ORPHANS_S = 2.0  # the same for what an ended process has left running
SAID_AFTER_S = 4.0  # that a launcher waits for a learner's checkpoint
AT_SECOND_CTRL_C = "at the second Ctrl-C"


def end_all(
    stages: Iterable[Sequence[Child]],
    stage_s: float,
    timeout_s: float,
    saving: Child | Sequence[Child] | None = None,
    save_s: float = 0.0,
) -> list[str]:
    """End children stage by stage; return the names of those that had to be killed.

    Each stage gets SIGTERM. The next one follows when it has ended, or after `stage_s`. Whoever is
    left `timeout_s` after the call is killed, but those in `saving` only once they have made no
    progress for `save_s`.
    """
    deadline = time.monotonic() + timeout_s
    stages = [list(stage) for stage in stages]
    children = [child for stage in stages for child in stage]
    try:
        for stage in stages:
            for child in stage:
                child.terminate()
            _wait_all(stage, min(deadline, time.monotonic() + stage_s))
        _wait_all(children, deadline)
        if saving is not None:
            wait_while_busy([saving] if isinstance(saving, Child) else saving, save_s)
    finally:  # also where a second Ctrl-C cuts the waiting short
        killed = [child.name for child in children if child.exit_code() is None]
        for child in children:
            child.kill()  # also those that have ended, for what they may have started
    return killed


def end_learners(
    learners: Sequence[Child], say: Callable[[str], None], timeout_s: float = LEAVE_S
) -> None:
    """Tell these learners to end, and wait for as long as they are saving, as every launcher does.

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


def kill_learners(learners: Sequence[Child], say: Callable[[str], None], why: str) -> None:
    """Kill these learners and all that they have started, and name those that were running."""
    killed = [learner for learner in learners if learner.exit_code() is None]
    for learner in learners:
        learner.kill()
    for learner in killed:
        say(f"{learner.name} was killed {why}, so it may not have saved its last steps")


def _await_learners(
    learners: Sequence[Child], say: Callable[[str], None], timeout_s: float
) -> None:
    def moved() -> list[tuple[int, int]]:
        return [learner.bytes_moved() for learner in learners]

    patience = Patience(timeout_s, moved, least_written=WRITTEN_BYTES)
    say_at_s = time.monotonic() + SAID_AFTER_S
    while names := [learner.name for learner in learners if learner.exit_code() is None]:
        if patience.is_over():
            return
        if time.monotonic() > say_at_s:
            say_at_s = math.inf
            with contextlib.suppress(OSError):
                say(f"waits for {', '.join(names)} to save and end; Ctrl-C now would kill it")
        _wait_all(learners, time.monotonic() + LOOK_S)
    # A script that spawns its ranks ends before them.
    patience = Patience(min(ORPHANS_S, timeout_s), moved, least_written=WRITTEN_BYTES)
    while any(family(learner.pid) for learner in learners) and not patience.is_over():
        time.sleep(POLL_S)


def wait_while_busy(children: Sequence[Child], timeout_s: float) -> None:
    """Wait until these processes have ended, or have made no progress for `timeout_s`."""

    def running() -> list[Child]:
        return [child for child in children if child.exit_code() is None]

    patience = Patience(timeout_s, lambda: [child.bytes_moved() for child in running()])
    while running() and not patience.is_over():
        _wait_all(children, time.monotonic() + LOOK_S)


def _wait_all(children: Sequence[Child], deadline: float) -> None:
    while time.monotonic() < deadline:
        if all(child.exit_code() is not None for child in children):
            return
        time.sleep(POLL_S)
