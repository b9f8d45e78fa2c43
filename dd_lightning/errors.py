"""The errors that a command tells in one line, and the exit codes of every process.

Any other exception is a bug, ours or the user's, and keeps its traceback.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterable
from enum import IntEnum

from dd_lightning.extras import missing_extra

# HTTP statuses by which a server or a proxy refuses us. A refusal is a wrong setting and is not
# tried again, which could lock the account. A server that is away or busy is waited for.
DENIED = (401, 403, 407)

# The syncer's warning of a lost quorum begins with these words, and a launcher looks for them.
NO_QUORUM = "the run stops before its budget"
# A syncer ends with these words if a later start has taken over, and is not restarted then.
REPLACED = "which may not write any more"
# A syncer logs what its end has left unsaved after these words, and a launcher repeats it.
UNSAVED = "not saved: "


class ExitCode(IntEnum):
    """How a process has ended. Launchers and schedulers decide by it whether to restart."""

    FINISHED = 0
    FAILED = 1  # a crash or an outage: restart
    WRONG_SETTING = 2  # it would end the same way again: do not restart
    UNWELL = 3  # of `status`: the syncer answers, and names problems
    MOVED = 75  # EX_TEMPFAIL, it was evicted: restart
    INTERRUPTED = 130  # it was told to end: do not restart


class SettingError(ValueError):
    """A setting, argument or input file is wrong, so another try would fail in the same way.

    Commands print the message as one line and exit with code 2, on which nothing is restarted.
    Raise it in a task of your own to get the same.
    """


class OutageError(ValueError):
    """A server, port or lock cannot be had now, and may be later: one line, and exit code 1."""


class StorageError(OSError):
    """A file cannot be written, because its folder is full, read-only or missing: one line."""

    def __str__(self) -> str:
        verb = "use" if self.errno == errno.EACCES else "write"
        return f"Cannot {verb} {self.filename}: {self.strerror}. {_REMEDIES[self.errno or 0]}"


_MAKE_ROOM = "Make room on that disk, and try again."
_REMEDIES = {
    errno.ENOSPC: _MAKE_ROOM,
    errno.EDQUOT: _MAKE_ROOM,
    errno.EFBIG: "Raise the limit on a file's size (`ulimit -f`), or use another disk.",
    errno.EROFS: "Make its folder writable, or work on a copy in another place.",
    errno.EACCES: "Give this user access to it and its folder, or use another folder.",
    errno.ENOENT: "Create or mount its folder, or use another folder.",
    errno.ENOTDIR: "A part of that path is a file, so use another path.",
    errno.EISDIR: "Name a file in place of that folder.",
}


def storage_error(error: OSError, path: str | os.PathLike[str]) -> StorageError | None:
    """Return `error` as a failure to write `path`; None if we know no remedy for it."""
    if error.errno not in _REMEDIES:
        return None
    return StorageError(error.errno, os.strerror(error.errno), os.fspath(path))


def refused_by_disk(error: BaseException) -> StorageError | None:
    """Return `error` as a StorageError, if it says that a file's disk is full or closed to us."""
    if isinstance(error, StorageError):
        return error
    refusals = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES)
    if isinstance(error, OSError) and error.errno in refusals and isinstance(error.filename, str):
        return storage_error(error, error.filename)
    return None


def wants_traceback() -> bool:
    """Return whether the user wants tracebacks for errors that otherwise get one line."""
    return os.environ.get("HYDRA_FULL_ERROR", "") not in ("", "0")


def wrong_setting(error: BaseException) -> str | None:
    """Return the message of a wrong setting or a missing extra; None for any other error."""
    return str(error) if isinstance(error, SettingError) else missing_extra(error)


def report_error(error: BaseException, prefix: str = "") -> ExitCode:
    """Print a wrong setting or an outage as one line and return its exit code; raise a bug."""
    said = wrong_setting(error)
    error = error if wants_traceback() else refused_by_disk(error) or error
    if wants_traceback() or (said is None and not isinstance(error, OutageError | StorageError)):
        raise error
    print(prefix + " ".join((said or str(error)).split()), file=sys.stderr, flush=True)
    return ExitCode.FAILED if said is None else ExitCode.WRONG_SETTING


def some_names(names: Iterable[str], most: int = 8) -> str:
    """Format the first `most` names in sorted order, and say how many more there are."""
    ordered = sorted(names)
    more = f" and {len(ordered) - most} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more
