"""Build a folder once, however many processes ask for it at the same time."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dd_lightning.errors import SettingError
from dd_lightning.files import appearing, naming_errors, remove_partials
from dd_lightning.host.locks import are_supported, try_lock

from .progress import ProgressLog
from .shards import MANIFEST

log = logging.getLogger(__name__)
BUILD_TIMEOUT_S = 600.0  # how long a process waits for another one that shows no sign of life
HEARTBEAT_S = 1.0  # the holder of a lock touches its file so often
POLL_S = 0.1


def build_once(
    folder: Path, build: Callable[[Path], None], timeout_s: float = BUILD_TIMEOUT_S
) -> Path:
    """Return `folder`, calling `build(temporary_folder)` first where it is not complete yet.

    The temporary folder is renamed when `build` returns, so no one sees half a data set; a build
    that dies leaves nothing that counts as prepared, its lock ends with its process, and the next
    build removes its files. Another process's build is waited for however long it takes.

    Raises:
        SettingError: the folder holds other files, which are left alone.
        TimeoutError: the process that holds the lock has stalled for `timeout_s`.
    """
    if (folder / MANIFEST).is_file():
        return folder
    with naming_errors(folder.parent, Path(folder.absolute().anchor)):
        folder.parent.mkdir(parents=True, exist_ok=True)
    with locked(folder.parent / f".{folder.name}.lock", timeout_s) as is_alone:
        is_taken = folder.is_file() or any(folder.glob("*"))
        if (folder / MANIFEST).is_file():
            return folder
        if is_taken:
            raise SettingError(
                f"{folder} is needed for prepared data, but holds files without a {MANIFEST}. "
                "Remove it, or choose another task.data.cache_dir."
            )
        if is_alone:
            remove_partials(folder)
        started = time.monotonic()
        try:
            with appearing(folder) as partial:
                partial.mkdir()
                build(partial)
        except OSError:
            if not (folder / MANIFEST).is_file():  # else a process without a lock was faster
                raise
        log.debug("prepared %s in %.1f s", folder, time.monotonic() - started)
    return folder


@contextmanager
def locked(path: Path, timeout_s: float) -> Iterator[bool]:
    """Hold an advisory lock that the kernel drops when its process dies.

    Yields False on a file system without locks.

    Raises:
        TimeoutError: the process that holds it has stalled for `timeout_s`.
    """
    with naming_errors(path):
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    released = threading.Event()

    def beat() -> None:
        while not released.wait(HEARTBEAT_S):
            os.utime(descriptor)

    heart = threading.Thread(target=beat, name="lock", daemon=True)
    try:
        has_locks = are_supported(descriptor)
        _acquire(descriptor, path, timeout_s)
        heart.start()
        yield has_locks
    finally:
        released.set()
        if heart.is_alive():
            heart.join()
        os.close(descriptor)


def _acquire(descriptor: int, path: Path, timeout_s: float) -> None:
    progress = ProgressLog("waiting for another process that prepares the same data")
    heard, deadline = None, 0.0
    while not try_lock(descriptor):
        # only whether it changes counts: the holder's machine may have another clock
        if (beat := path.stat().st_mtime_ns) != heard:
            heard, deadline = beat, time.monotonic() + timeout_s
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"another process is preparing data but has stalled for {timeout_s:g} s "
                f"(lock {path}): end it, or choose another task.data.cache_dir"
            )
        progress.advance(0)
        time.sleep(POLL_S)
