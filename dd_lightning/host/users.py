"""Keeps a run from the machine's other users: its folders, its files and its local ports."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError

OTHERS = stat.S_IRWXG | stat.S_IRWXO
_USERS_UMASKS: list[int] = []  # that `private_files` has replaced, the user's own first


def make_own_folder(folder: Path) -> None:
    """Make a folder that only its owner can enter. One that exists keeps its mode."""
    folder.mkdir(mode=stat.S_IRWXU, parents=True, exist_ok=True)


def close_to_others(path: Path) -> None:
    """Close a run's file or folder to other users. Never give it one that the user has made."""
    with contextlib.suppress(OSError):  # it is not there yet, or its file system has no modes
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~OTHERS)


@contextlib.contextmanager
def private_files() -> Iterator[None]:
    """Close to others all that this process and its new children create during the block."""
    _USERS_UMASKS.append(os.umask(OTHERS))
    try:
        yield
    finally:
        os.umask(_USERS_UMASKS.pop())


@contextlib.contextmanager
def users_umask() -> Iterator[None]:
    """Suspend `private_files`, to start a program of the user's, whose files are its own affair."""
    with contextlib.ExitStack() as restore:
        if _USERS_UMASKS:
            restore.callback(os.umask, os.umask(_USERS_UMASKS[0]))
        yield


@contextlib.contextmanager
def writing_privately(folder: Path) -> Iterator[None]:
    """Keep what the block writes into `folder` from other users.

    A new folder is the owner's alone. A folder of the user's that others can enter stays as it is,
    and `private_files` holds instead. It does not hold always, since it would also close the
    caches of data and models that a team shares.
    """
    make_own_folder(folder)
    with private_files() if folder.stat().st_mode & OTHERS else contextlib.nullcontext():
        yield


def state_folder() -> Path:
    """Return where this user's own state is kept. The folder need not exist yet.

    An account without a writable home, as in many containers, keeps it in /tmp.

    Raises:
        SettingError: another user has made that folder.
    """
    base = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    folder = (base / "dd-lightning").absolute()
    nearest = next(path for path in (folder, *folder.parents) if os.path.exists(path))
    is_usable = nearest == folder or os.access(nearest, os.W_OK)
    if nearest.stat().st_uid == os.getuid() and is_usable:
        return folder
    folder = Path(f"/tmp/dd-lightning-{os.getuid()}")  # not TMPDIR, which differs between jobs
    make_own_folder(folder)
    if folder.lstat().st_uid != os.getuid():
        raise SettingError(
            f"{folder} belongs to another user, and {base} is not yours to write to. Set "
            "XDG_STATE_HOME to a folder of your own."
        )
    return folder


def leads_to_another_user(connection: socket.socket) -> bool:
    """Return whether this is a loopback connection whose other end is not ours or root's.

    The other end must have accepted it. The kernel's tables of sockets name their owners.
    """
    ends = [_plain(connection.getpeername()), _plain(connection.getsockname())]
    if not ends[0][0].is_loopback:
        return False
    for table in Path("/proc/thread-self/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            is_held = row[9] != "0"  # a socket that was closed has no inode, and counts as root's
            if is_held and [_of_table(row[1]), _of_table(row[2])] == ends:
                return int(row[7]) not in (0, os.getuid())
    return True


def _of_table(end: str) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]:
    """Read an end as the kernel prints it: words of 32 bits in the machine's order, and a port."""
    host, _, port = end.partition(":")
    words = [int(host[at : at + 8], 16) for at in range(0, len(host), 8)]
    return _plain((struct.pack(f"={len(words)}I", *words), int(port, 16)))


def _plain(end: tuple[Any, ...]) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]:
    host = ipaddress.ip_address(end[0])
    return getattr(host, "ipv4_mapped", None) or host, end[1]
