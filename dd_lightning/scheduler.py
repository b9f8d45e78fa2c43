"""What the scheduler that has told this process to end means by it."""

from __future__ import annotations

import os
import subprocess

RETURNS = "DD_RETURNS"  # a shell command; it succeeds where the process will be started again
RUN_CONFIG = "DD_RUN"  # in a script that `dd-lightning run` has started: the run's config.yaml
SEED = "DD_SEED"  # with which a launcher has seeded a script before its first line
UNSENT = "DD_UNSENT"  # at a site: the file for last work that finds no syncer
DEVICES = "DD_DEVICES"  # how many GPUs a scheduler has booked for a learner: a rank for each
ASK_S = 2.0


def is_started_again(default: bool) -> bool:
    """Whether this process, which got SIGTERM, is moved (requeued, preempted) and not cancelled.

    Args:
        default: the answer where `DD_RETURNS` is not set.
    """
    command = os.environ.get(RETURNS, "")
    if not command:
        return default
    try:
        return subprocess.run(["/bin/sh", "-c", command], timeout=ASK_S).returncode == 0
    except subprocess.TimeoutExpired:
        return True  # to wait for one that stays away costs less than to end a run without it
