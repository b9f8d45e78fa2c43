"""Keeps the hooks of a missed epoch or step from destroying the snapshots that the run has saved.

A late or restarted learner runs those hooks on today's weights. Unchecked, a script that saves
`epoch-3.pt` or `after-warm-up.pt` would replace the true file of that epoch or step, and one that
keeps only its newest snapshots would delete the true ones. But the script relies on the files that
it saves again and again, such as `best.pt` or the next epoch's data, so those must be written.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import io
import os
import shutil
import stat
import tempfile
import threading
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from dd_lightning.files import appearing
from dd_lightning.learner.announcement import tell
from dd_lightning.learner.process import series
from dd_lightning.learner.process.replaced_files import ReplacedFiles
from dd_lightning.learner.wrappers import overridden

KEPT = "{path} stays as it is, although a hook of a missed epoch or step has replaced or deleted it"
MOST_NAMED = 4  # files in a learner's log


class Moment(NamedTuple):
    """The missed epoch and step whose hooks run.

    Attributes:
        own_steps: that the learner has trained. They are the same until it has caught up.
        is_of_step: these are a batch's hooks, and not those of a validation or an epoch's end.
    """

    epoch: int
    step: int
    own_steps: int = 0
    is_of_step: bool = False


class PastFiles:
    """Shields the snapshots that were written since the run began.

    A snapshot has the number of its epoch or step in its path, or it is a binary file that the
    script saves only once. What a script saves regularly shows in the first missed epoch, at the
    first validation, or when two epochs save it.

    Args:
        replaced: keeps the other files that a learner replaces before its first own step.
    """

    def __init__(self, replaced: ReplacedFiles | None = None) -> None:
        self.began_ms = 0  # the Unix time at which the run began
        self._replaced = replaced
        self._moment = Moment(0, 0, -1)
        self._first_epoch = 0  # of those that the learner is making up for
        self._first_validated: int | None = None
        self._written: set[str] = set()  # in these epochs, which may do so again
        self._kept: dict[str, int] = {}  # the epoch that has tried to replace each snapshot
        self._named: set[str] = set()
        self._thread: tuple[int, int] | None = None  # whose writes are checked
        self._entered_ns = 0  # when the present hooks were called, by the clock that dates files
        self._saved: set[str] = set()  # by these hooks, or discarded
        self._trash = Path()  # the folder for copies of the files that they delete
        self._deleted: dict[str, Path] = {}  # the copy of each

    @contextlib.contextmanager
    def kept(self, moment: Moment) -> Iterator[None]:
        """Discard what this thread writes to a snapshot, or renames to it, within the block.

        A snapshot that it deletes comes back afterwards, as the script may rely on the deletion.
        """
        if moment.own_steps != self._moment.own_steps:
            self._first_epoch = moment.epoch
            self._first_validated = None
            self._written.clear()
            self._kept.clear()
        self._moment = moment
        stand_ins: list[tuple[Any, str, Callable[..., Any]]] = [
            (builtins, "open", self._open),
            (io, "open", self._open),
            (os, "rename", self._rename),
            (os, "replace", self._rename),
            (os, "remove", self._remove),
            (os, "unlink", self._remove),
        ]
        if find_spec("safetensors"):  # it is optional, and writes without Python's `open`
            stand_ins.append(
                (import_module("safetensors.torch"), "serialize_file", self._serialize)
            )
        with contextlib.ExitStack() as stack:
            if self._thread is None:
                self._trash = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                self._entered_ns = self._trash.stat().st_mtime_ns
                self._saved.clear()
                stack.callback(self._put_back)
            stack.enter_context(overridden(self, "_thread", _this_thread()))
            for owner, name, stand_in in stand_ins:
                checked = functools.partial(stand_in, getattr(owner, name))
                stack.enter_context(overridden(owner, name, checked))
            yield

    def note_validation(self) -> None:
        """The present epoch validates, after which a script may save its best model."""
        if self._thread is not None and self._first_validated is None:
            self._first_validated = self._moment.epoch

    def _open(self, plain: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode and self._keeps(file):
            return plain(self._trash / "discarded", mode, *args, **kwargs)
        return plain(file, mode, *args, **kwargs)

    def _rename(self, plain: Any, src: Any, dst: Any, **kwargs: Any) -> None:
        if kwargs or not self._keeps(dst):
            plain(src, dst, **kwargs)
        elif _path_of(src) in self._written:
            os.remove(src)

    def _remove(self, plain: Any, path: Any, *, dir_fd: int | None = None) -> None:
        if self._thread == _this_thread():
            base = "" if dir_fd is None else f"/dev/fd/{dir_fd}"  # as `shutil.rmtree` gives it
            folder, name = os.path.split(os.path.join(base, os.fsdecode(path)))
            self._copy_to_trash(os.path.join(_path_of(folder), name))  # a link is not followed
        plain(path, dir_fd=dir_fd)

    def _copy_to_trash(self, path: str) -> None:
        if path in self._written or path in self._deleted or not os.path.lexists(path):
            return
        status = os.lstat(path)
        is_file = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
        if is_file and self.began_ms * 10**6 <= status.st_mtime_ns < self._entered_ns:
            copy = self._trash / str(len(self._deleted))
            with overridden(self, "_thread", None):
                shutil.copy2(path, copy, follow_symlinks=False)
            self._deleted[path] = copy

    def _put_back(self) -> None:
        """Restore the snapshots that the hooks have saved anew, or deleted for an earlier one."""
        while self._deleted:
            path, copy = self._deleted.popitem()
            if os.path.lexists(path):
                comes_back = self._is_snapshot(path, copy)
            else:
                comes_back = any(series.precedes(saved, path) for saved in self._saved)
            if not comes_back:
                self._let_go(path, copy)
                self._written.add(path)
                continue
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with appearing(path) as partial:
                shutil.copy2(copy, partial, follow_symlinks=False)
            self._written.discard(path)
            self._name(path)

    def _serialize(self, plain: Any, tensors: Any, filename: Any, **kwargs: Any) -> None:
        if not self._keeps(filename):
            plain(tensors, filename, **kwargs)

    def _keeps(self, file: Any) -> bool:
        if self._thread != _this_thread() or isinstance(file, int):
            return False
        path = _path_of(file)
        self._saved.add(path)
        is_of_run = os.path.isfile(path) and 1000 * os.stat(path).st_mtime >= self.began_ms
        if is_of_run and path not in self._written:
            if self._is_snapshot(path, Path(path)):
                self._name(path)
                return True
            self._let_go(path, Path(path))
        self._written.add(path)
        return False

    def _is_snapshot(self, path: str, content: Path) -> bool:
        epoch, step, _, is_of_step = self._moment
        if self._kept.setdefault(path, epoch) != epoch:
            return False
        if series.is_numbered(path, (epoch, epoch + 1, step - 1, step, step + 1), self.began_ms):
            return True
        is_regular = not is_of_step and epoch in (self._first_epoch, self._first_validated)
        if is_regular or content.is_symlink():
            return False
        with open(content, "rb") as file:  # loggers rewrite their text files
            return b"\0" in file.read(1024)

    def _name(self, path: str) -> None:
        if path not in self._named and len(self._named) < MOST_NAMED:
            self._named.add(path)
            tell(KEPT.format(path=path))

    def _let_go(self, path: str, content: Path) -> None:
        """A file of the run is replaced or deleted for good."""
        if self._replaced and not (self._moment.own_steps or content.is_symlink()):
            with overridden(self, "_thread", None):
                self._replaced.keep(Path(path), content)


def _path_of(file: Any) -> str:
    return os.path.realpath(os.fsdecode(file))


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()
