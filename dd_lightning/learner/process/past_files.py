"""Keeps the hooks of a missed epoch or step from overwriting what the run has saved there.

A late or restarted learner runs those hooks on today's weights. Unchecked, a script that saves
`epoch-3.pt` or `samples-500.png` would replace the true file of that epoch or step.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from dd_lightning.learner.announcement import tell
from dd_lightning.learner.wrappers import overridden

KEPT = "{path} stays as it is, although a hook of a missed epoch or step has saved it again"
MOST_NAMED = 4  # files in a learner's log


class PastFiles:
    """Shields the binary files that were written since the run began.

    Text is left alone, since loggers rewrite their files.
    """

    def __init__(self) -> None:
        self.began_ms = 0  # the Unix time at which the run began
        self._written: set[str] = set()  # by missed epochs and steps, which may do so again
        self._named: set[str] = set()
        self._thread: tuple[int, int] | None = None  # whose writes are checked

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Discard what this thread writes to such a file, or renames to it, within the block."""
        stand_ins: list[tuple[Any, str, Callable[..., Any]]] = [
            (builtins, "open", self._open),
            (io, "open", self._open),
            (os, "rename", self._rename),
            (os, "replace", self._rename),
        ]
        if find_spec("safetensors"):  # it is optional, and writes without Python's `open`
            stand_ins.append(
                (import_module("safetensors.torch"), "serialize_file", self._serialize)
            )
        with contextlib.ExitStack() as stack:
            stack.enter_context(overridden(self, "_thread", _this_thread()))
            for owner, name, stand_in in stand_ins:
                checked = functools.partial(stand_in, getattr(owner, name))
                stack.enter_context(overridden(owner, name, checked))
            yield

    def _open(self, plain: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode and self._keeps(file):
            return tempfile.TemporaryFile(mode, dir=os.path.dirname(_path_of(file)))
        return plain(file, mode, *args, **kwargs)

    def _rename(self, plain: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        if kwargs or not self._keeps(dst):
            plain(src, dst, **kwargs)
        elif _path_of(src) in self._written:
            os.remove(src)

    def _serialize(self, plain: Any, tensors: Any, filename: Any, **kwargs: Any) -> None:
        if not self._keeps(filename):
            plain(tensors, filename, **kwargs)

    def _keeps(self, file: Any) -> bool:
        if self._thread != _this_thread() or isinstance(file, int):
            return False
        path = _path_of(file)
        if path in self._written or not self._is_of_run(path):
            self._written.add(path)
            return False
        if path not in self._named and len(self._named) < MOST_NAMED:
            self._named.add(path)
            tell(KEPT.format(path=path))
        return True

    def _is_of_run(self, path: str) -> bool:
        if not os.path.isfile(path) or 1000 * os.stat(path).st_mtime < self.began_ms:
            return False
        with open(path, "rb") as file:
            return b"\0" in file.read(1024)


def _path_of(file: Any) -> str:
    return os.path.realpath(os.fsdecode(file))


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()
