"""Local files: paths as users give them, and writing so that no reader ever sees half a file."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import glob
import logging
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO
from urllib.parse import unquote

from dd_lightning.errors import OutageError, SettingError, storage_error
from dd_lightning.host import locks

log = logging.getLogger(__name__)
PARTIAL = ".partial"  # end of the name under which a file is written
TURN_S = 3600.0  # how long a command waits for another one that changes the same file
QUIET_S = 5.0  # a longer wait is announced
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2  # of renameat2(2)
# one slash is enough, since `Path` makes one of two; "a::b://" is a chain of fsspec's
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+(::[A-Za-z0-9+.-]+)*:/")
_FILE_URL = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.IGNORECASE)


def is_url(value: str | os.PathLike[str]) -> bool:
    """Whether it begins with a scheme, as `s3://bucket/run` and `file:///run` do."""
    return _URL.match(os.fspath(value)) is not None


def local_path(name: str, value: str | os.PathLike[str], fix: str = "") -> Path:
    """`value` as a path of this machine, for wherever only a path works. `file:///x` is `/x`.

    Args:
        name: of the flag or setting, for the message.
        fix: a sentence that says what to do instead.

    Raises:
        ValueError: it is another URL, of which `Path` would make a folder named `s3:`.
    """
    text = os.fspath(value)
    if found := _FILE_URL.fullmatch(text):
        return Path(unquote(found[1]))
    if is_url(text):
        raise SettingError(
            f"{name} is {text!r}; allowed: a path on this machine or on mounted storage, not a "
            f"URL. {fix}".rstrip()
        )
    return Path(text)


@contextlib.contextmanager
def appearing(
    path: str | os.PathLike[str],
    *,
    fsync: bool = True,
    replaces_folder: bool = False,
    before_rename: Callable[[], None] = lambda: None,
) -> Iterator[Path]:
    """Yield a temporary path, at which the block makes a file or folder that then becomes `path`.

    A reader finds the old state or the new one, also if this process is killed. If the block
    raises, `path` stays as it was. Everything that the product stores goes through here, except
    logs that only grow.

    Args:
        fsync: end only once content and name are on the disk, so that a power cut loses neither.
            Switch it off only for a snapshot that is soon written again.
        replaces_folder: delete a folder at `path` that is not empty. The caller has made sure
            that the product wrote all of it.
        before_rename: called once the content is whole; what it raises keeps the old state.

    Raises:
        StorageError: the folder is full, read-only or missing.
    """
    path = Path(path)
    partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}{PARTIAL}")
    with naming_errors(path, partial):
        try:
            yield partial
            if fsync:
                _sync_tree(partial)
            before_rename()
            if replaces_folder and path.is_dir():
                _exchange(partial, path)
            else:
                partial.replace(path)
            if fsync:
                sync_folder(path.parent)
        finally:
            _remove(partial)


@contextlib.contextmanager
def replacing(
    path: str | os.PathLike[str],
    *,
    fsync: bool = True,
    private: bool = False,
    before_rename: Callable[[], None] = lambda: None,
) -> Iterator[IO[bytes]]:
    """Yield an open file that appears at `path` at the end of the block, as `appearing` says.

    Args:
        private: only its owner may read the file, because it can hold secrets.
    """
    mode = 0o600 if private else 0o666
    with (
        appearing(path, fsync=fsync, before_rename=before_rename) as partial,
        open(partial, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file,
    ):
        yield file


def write_atomically(
    path: str | os.PathLike[str], data: bytes | str, *, fsync: bool = True, private: bool = False
) -> None:
    """`data` as the whole file, as `replacing` writes it. Raises OSError."""
    with replacing(path, fsync=fsync, private=private) as file:
        file.write(data.encode() if isinstance(data, str) else data)


def copy_atomically(source: Path, path: Path, *, link: bool = False) -> None:
    """Make a copy of `source` appear at `path`, with the same mode.

    Args:
        link: take a hard link where the file system allows one, for a file that never changes.
    """
    with appearing(path) as partial:
        if link:
            with contextlib.suppress(OSError):
                os.link(source, partial)
                return
        partial.touch(0o600)
        shutil.copy(source, partial)


@contextlib.contextmanager
def naming_errors(path: Path, written: Path | None = None) -> Iterator[None]:
    """Raise a StorageError about `path` if the block finds its folder full, read-only or missing.

    Args:
        written: the temporary name under which the block writes `path`.
    """
    try:
        yield
    except (OSError, RuntimeError) as error:
        # `torch.save` raises a RuntimeError while it handles the OSError of its file.
        cause = error if isinstance(error, OSError) else error.__context__
        if not isinstance(cause, OSError):
            raise
        named = cause.filename2 or cause.filename  # a copy names its source first
        if isinstance(named, str | os.PathLike) and not Path(named).is_relative_to(written or path):
            raise  # about another file, which the block reads
        if (found := storage_error(cause, path)) is None:
            raise
        raise found from error


@contextlib.contextmanager
def taking_turns(path: str | os.PathLike[str], timeout_s: float = TURN_S) -> Iterator[None]:
    """Let one process at a time read, change and write `path`. The block must not be nested.

    What a killed writer of `path` has left under a temporary name is removed first.

    Raises:
        OutageError: another process has kept its turn for `timeout_s`.
        StorageError: the folder is read-only or missing.
    """
    path = Path(path)
    lock = path.with_name(f".{path.name}.turn")
    while True:
        with naming_errors(path, lock):
            file = open(lock, "a")  # noqa: SIM115 (closed below, where errors are the block's)
        with file:
            is_alone = locks.are_supported(file)
            _wait_for_turn(file, path, timeout_s)
            if not _is_named(file, lock):
                continue  # the holder before us has removed this lock file
            try:
                if is_alone:
                    remove_partials(path)
                yield
            finally:
                lock.unlink(missing_ok=True)
            return


def _wait_for_turn(lock: IO[str], path: Path, timeout_s: float) -> None:
    if locks.try_lock(lock, min(QUIET_S, timeout_s), poll_s=0.02):
        return
    log.warning("Waiting for another process that writes %s.", path)
    if not locks.try_lock(lock, timeout_s - QUIET_S):
        raise OutageError(
            f"Another process has been writing {path} for {timeout_s:g} s. Wait for it or end "
            "it, and try again."
        )


def remove_partials(path: Path, untouched_s: float = 0.0) -> None:
    """Remove what killed writers of `path` have left.

    Args:
        untouched_s: keep what has changed within this time. Without it, nobody may be writing now.
    """
    for left in path.parent.glob(f"{glob.escape(path.name)}.{'[0-9a-f]' * 8}{PARTIAL}"):
        with contextlib.suppress(FileNotFoundError):
            if not untouched_s or time.time() - left.lstat().st_mtime > untouched_s:
                _remove(left)


def sync_folder(folder: str | os.PathLike[str]) -> None:
    """Force the names in a folder to the disk; a rename alone may be lost in a power cut."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _sync_tree(path: Path) -> None:
    if path.is_symlink():
        return
    if path.is_dir():
        for entry in path.iterdir():
            _sync_tree(entry)
    sync_folder(path)  # the same call forces a file


def _exchange(new: Path, path: Path) -> None:
    """Swap two folders: in one step, or in three on file systems that cannot, such as NFS."""
    renameat2 = ctypes.CDLL(None, use_errno=True).renameat2
    if renameat2(_AT_FDCWD, bytes(new), _AT_FDCWD, bytes(path), _RENAME_EXCHANGE) == 0:
        return
    number = ctypes.get_errno()
    if number not in (errno.EINVAL, errno.ENOSYS):
        raise OSError(number, os.strerror(number), str(new))
    previous = path.rename(new.with_suffix(".previous"))
    new.rename(path)
    previous.rename(new)


def _remove(partial: Path) -> None:
    if partial.is_dir() and not partial.is_symlink():
        shutil.rmtree(partial)
    elif os.path.lexists(partial):
        partial.unlink(missing_ok=True)


def _is_named(file: IO[str], path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False
