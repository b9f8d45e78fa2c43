"""Runs a site's `join` in the background, and allows only one `join` for each site folder."""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from dd_lightning.errors import ExitCode, OutageError
from dd_lightning.lab.launch.jobs.logs import failure_reason
from dd_lightning.lab.launch.processes import Interrupt
from dd_lightning.lab.sites.runner import LEAVE_S, POLL_S, STOP, SiteRunner
from dd_lightning.locks import try_lock
from dd_lightning.scheduler import RETURNS

LOCK = "join.lock"  # held while the site runs; afterwards it has the exit code
LOG = "join.log"
ATTACHED = "runs in the background"
LOCK_S = 1.0  # `is_running` holds the lock for a moment


@contextlib.contextmanager
def only_join(folder: Path) -> Iterator[None]:
    """Hold the folder's lock. Raises OutageError if another `join` holds it."""
    with open(folder / LOCK, "a") as lock:
        if not try_lock(lock, LOCK_S):
            raise OutageError(f"it runs already, in {folder}; `join FILE --stop` ends that.")
        lock.truncate(0)
        (folder / STOP).unlink(missing_ok=True)
        try:
            yield
        finally:
            (folder / STOP).unlink(missing_ok=True)


def is_running(folder: Path) -> bool:
    """Return whether a `join` holds the folder."""
    if not (folder / LOCK).exists():
        return False
    with open(folder / LOCK) as lock:
        return not try_lock(lock, shared=True)


def attach(runner: SiteRunner, interrupt: Interrupt) -> int:
    """Start the site in the background unless it runs, and wait for its exit code.

    Return `ExitCode.MOVED` if the background process was killed, or if this process has to end
    first. The caller should then attach again.
    """
    folder, started = runner.site.folder, None
    runner.site.unpack()  # a `join` that runs already takes the new file
    if not is_running(folder):
        (folder / LOCK).write_text("")
        with open(folder / LOG, "ab") as log:
            started = subprocess.Popen(
                runner.site.join_command(runner.site.file.experiment.launcher.queue_s),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {RETURNS: f"test ! -e {shlex.quote(str(folder / STOP))}"},
                start_new_session=True,
            )
    runner.site.say(f"{ATTACHED}, with its log in {folder / LOG}")
    hangup = select.poll()
    hangup.register(sys.stdout, select.POLLHUP)
    while (started is not None and started.poll() is None) or is_running(folder):
        if hangup.poll(5000 * POLL_S) or interrupt.requested:
            return ExitCode.MOVED
    code = int((folder / LOCK).read_text() or ExitCode.MOVED)
    if code in (ExitCode.FAILED, ExitCode.WRONG_SETTING):
        print(failure_reason(folder / LOG), file=sys.stderr)
    return code


def stop(runner: SiteRunner) -> int:
    """Make the `join` that runs the site leave, from any machine that sees its folder."""
    if not is_running(runner.site.folder):
        runner.site.say(f"no `join` runs in {runner.site.folder}")
        return ExitCode.FINISHED
    (runner.site.folder / STOP).touch()
    deadline = time.monotonic() + 2 * LEAVE_S
    while is_running(runner.site.folder):
        if time.monotonic() > deadline:
            raise OutageError(
                f"it has not ended within {2 * LEAVE_S:g} s; see {runner.site.folder}."
            )
        time.sleep(POLL_S)
    runner.site.say("has left")
    return ExitCode.FINISHED
