"""Notices the moment before a `prepare_data` destroys a file that another process may be reading.

Python reports its file operations as audit events. `torch.save` and the workers that
`multiprocessing` or joblib spawn raise none, so they are wrapped. Other native writers, such as
h5py, are noticed only while they write.
"""

from __future__ import annotations

import _posixsubprocess
import contextlib
import functools
import multiprocessing.spawn
import os
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch.serialization

from dd_lightning.learner.data.native_writes import on_open_rewrite

TORCH_SAVE = "dd_lightning.torch_save"
SPAWN = "dd_lightning.spawn"
# The first argument of these events is the path that is lost. The target of a rename is replaced
# atomically, which harms no reader.
DESTROYING = {"os.remove", "os.rename", "os.truncate", "shutil.rmtree", TORCH_SAVE}
# Another process could write anywhere.
STARTING = {"os.fork", "os.posix_spawn", "os.system", "subprocess.Popen", SPAWN}
# These functions raise no audit event of their own.
UNREPORTED = [
    (torch.serialization, "_open_zipfile_writer", TORCH_SAVE),
    (multiprocessing.spawn, "get_preparation_data", SPAWN),  # for "spawn" and "forkserver"
    (_posixsubprocess, "fork_exec", SPAWN),  # for joblib
]
_watches: list[_Watch] = []


@contextlib.contextmanager
def before_first_overwrite(action: Callable[[], None]) -> Iterator[list[str]]:
    """Call `action` once, before the block rewrites or removes an older file or starts a process.

    Threads that the block starts are watched too.

    Yields:
        A list that gets the file for which `action` came late, since native code had opened it.
    """
    _install_audit_hook()
    originals = [getattr(module, name) for module, name, _ in UNREPORTED]
    for (module, name, event), original in zip(UNREPORTED, originals, strict=True):
        setattr(module, name, functools.partial(_audited, event, original))
    watch = _Watch(action)
    _watches.append(watch)
    try:
        with on_open_rewrite(watch.see_open_file):
            yield watch.noticed_late
    finally:
        _watches.remove(watch)
        for (module, name, _), original in zip(UNREPORTED, originals, strict=True):
            setattr(module, name, original)


class _Watch:
    def __init__(self, action: Callable[[], None]) -> None:
        self.noticed_late: list[str] = []
        self._action = action
        self._has_acted = False
        self._acting = threading.RLock()  # no thread writes until the action is complete
        self._created: set[str] = set()
        self._reported: set[str] = set()  # the real paths that Python has announced
        self._other_threads = set(threading.enumerate()) - {threading.current_thread()}

    def see(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == SPAWN and "resource_tracker" in str(arguments[0]):
            return  # this helper writes nothing, and a progress bar's lock can start it
        is_harmful = event in STARTING or self._destroys(event, arguments)
        if not is_harmful or threading.current_thread() in self._other_threads:
            return
        self._act()

    def see_open_file(self, path: str) -> None:
        if not self._has_acted and path not in self._reported:
            self.noticed_late.append(path)
            self._act()

    def _act(self) -> None:
        with self._acting:
            if not self._has_acted:
                self._has_acted = True
                self._action()

    def _destroys(self, event: str, arguments: tuple[Any, ...]) -> bool:
        if event == "open":
            flags = arguments[2]
            if flags & os.O_APPEND or not flags & (os.O_WRONLY | os.O_RDWR):
                return False
        elif event not in DESTROYING and event != "os.mkdir":
            return False
        if not isinstance(arguments[0], str | bytes | os.PathLike):
            return False
        path = os.path.abspath(os.fsdecode(arguments[0]))
        self._reported.add(os.path.realpath(path))
        try:
            size = os.path.getsize(path)
        except OSError:
            self._created.add(path)
            return False
        if path in self._created:
            return False
        if os.path.isdir(path):
            return event in DESTROYING
        return size > 0  # an empty file is a lock or a marker


def _audited(event: str, function: Callable[..., Any], *arguments: Any) -> Any:
    sys.audit(event, *arguments)
    return function(*arguments)


@functools.cache
def _install_audit_hook() -> None:
    """Python cannot remove an audit hook, so one hook serves all watches."""

    def report(event: str, arguments: tuple[Any, ...]) -> None:
        for watch in _watches:
            watch.see(event, arguments)

    sys.addaudithook(report)
