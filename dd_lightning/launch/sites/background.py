"""Runs a site's `join` in the background, and allows only one `join` for each site folder."""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from dd_lightning.errors import ExitCode, OutageError
from dd_lightning.host.locks import are_supported, try_lock
from dd_lightning.host.waiting import POLL_S, wait_until
from dd_lightning.launch.sites.local_site import STOP, LocalSite
from dd_lightning.scheduler import RETURNS
from dd_lightning.supervision.ending import LEAVE_S
from dd_lightning.supervision.logs import failure_reason

LOCK = "join.lock"  # held while the site runs; afterwards it has the exit code
LOG = "join.log"
ATTACHED = "runs in the background"
LOCK_S = 1.0  # `is_running` holds the lock for a moment
PULSE = "join.pulse"  # on a file system without locks, it keeps changing while the site runs
PULSE_S = 0.5
SILENT_S = 10.0  # after which a pulse is that of a killed `join`


@contextlib.contextmanager
def only_join(folder: Path) -> Iterator[None]:
    """Hold the folder's lock. Raises OutageError if another `join` holds it."""
    with open(folder / LOCK, "a+") as lock, contextlib.ExitStack() as stack:
        has_locks = are_supported(lock)
        is_free = try_lock(lock, LOCK_S) if has_locks else not _has_pulse(folder)
        if not is_free:
            raise OutageError(f"it runs already, in {folder}; `join FILE --stop` ends that.")
        if not has_locks:
            stack.enter_context(_pulsing(folder))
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
        return not try_lock(lock, shared=True) if are_supported(lock) else _has_pulse(folder)


@contextlib.contextmanager
def _pulsing(folder: Path) -> Iterator[None]:
    """Rewrite the pulse file from a thread, as a heartbeat in place of a file lock."""
    ended = threading.Event()

    def beat() -> None:
        with contextlib.suppress(OSError):  # a full disk ends no site
            (folder / PULSE).write_text(str(time.time_ns()))

    def keep_beating() -> None:
        while not ended.wait(PULSE_S):
            beat()

    beat()
    thread = threading.Thread(target=keep_beating, name="pulse", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        (folder / PULSE).unlink(missing_ok=True)


def _has_pulse(folder: Path) -> bool:
    """Wait for the pulse to change. Its time says nothing, since it may be another machine's."""
    deadline = time.monotonic() + SILENT_S
    with contextlib.suppress(FileNotFoundError):
        first = (folder / PULSE).read_text()
        while time.monotonic() < deadline:
            if (folder / PULSE).read_text() != first:
                return True
            time.sleep(POLL_S)
    return False


def attach(site: LocalSite) -> int:
    """Start the site in the background unless it runs, and wait for its exit code.

    Return `ExitCode.MOVED` if the background process was killed, or if this process has to end
    first. The caller should then attach again.
    """
    folder = site.folder
    started = None
    site.unpack()  # a `join` that runs already takes the new file
    if not is_running(folder):
        (folder / LOCK).write_text("")
        with open(folder / LOG, "ab") as log:
            started = subprocess.Popen(
                site.join_command(site.file.experiment.launcher.queue_s),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {RETURNS: f"test ! -e {shlex.quote(str(folder / STOP))}"},
                start_new_session=True,
            )
    site.say(f"{ATTACHED}, with its log in {folder / LOG}")
    hangup = select.poll()
    hangup.register(sys.stdout, select.POLLHUP)
    while (started is not None and started.poll() is None) or is_running(folder):
        if hangup.poll(5000 * POLL_S) or site.interrupt.requested:  # `poll` takes milliseconds
            return ExitCode.MOVED
    code = int((folder / LOCK).read_text() or ExitCode.MOVED)
    if code in (ExitCode.FAILED, ExitCode.WRONG_SETTING):
        print(failure_reason(folder / LOG), file=sys.stderr)
    return code


def stop(site: LocalSite) -> int:
    """Make the `join` that runs the site leave, from any machine that sees its folder."""
    if not is_running(site.folder):
        site.say(f"no `join` runs in {site.folder}")
        return ExitCode.FINISHED
    (site.folder / STOP).touch()
    if not wait_until(lambda: not is_running(site.folder), 2 * LEAVE_S):
        raise OutageError(f"it has not ended within {2 * LEAVE_S:g} s; see {site.folder}.")
    site.say("has left")
    return ExitCode.FINISHED
