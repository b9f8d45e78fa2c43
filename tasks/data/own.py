"""Lists, hashes and reads a user's own files, for the tasks that prepare shards in advance."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.files import write_atomically
from dd_lightning.records.data_account import Account

from .fetch import PIPE, SETTING, fingerprint, path_on_disk
from .files import File, by_role, describe, list_files, with_sizes
from .progress import ProgressLog
from .records import Formats, Inspector, read_all
from .web import shown

# Ends the name of a prepared folder to tell apart the revisions of the readers. Clean input gives
# the same samples under each, so a position in a checkpoint holds without it.
REVISION = "-r3"
MAX_BYTES = 2e9  # of the files: all is hashed and read, and what is used is held in memory
LIMIT = "DD_MAX_PREPARED_BYTES"  # in the environment, instead of it
SETTLED_S = 2.0  # a file written since then may be written again without a later time


class OwnFiles:
    """The files below `task.data.path` that `formats` reads.

    Attributes:
        validation: the files whose names mark them as validation data.
        listed: the `Account` of the files that are used and the files that are left out.

    Raises:
        ValueError: the path is wrong, there is nothing to train on, or more than `MAX_BYTES`.
    """

    def __init__(self, path: str, formats: Formats) -> None:
        self.path = shown(path)
        self.formats = formats
        self.listed = Account()
        files = formats.select_by_suffix(
            list_files(path, SETTING, self.listed), SETTING, self.listed
        )
        roles = by_role(files, self.listed)
        self.train = with_sizes(roles.train)
        self.validation = with_sizes(roles.validation)
        if not self.train:
            raise SettingError(f"{SETTING} is {self.path}, which has no files to train on")
        self._limit = _limit()
        size = 0
        for file in self.train + self.validation:
            size += _size(file)
            self._check_size(size)
        for role, files_of_role in (("train", self.train), ("validation", self.validation)):
            if files_of_role:
                self.listed.sources.append(describe(role, self.path, files_of_role))

    def read(
        self, files: Sequence[File], formats: Formats, account: Account
    ) -> Iterator[tuple[File, str, Any]]:
        """Read all samples with `read_all`, and refuse data that turns out too large. A listing
        cannot show the size of a `pipe:`, of a table's images, or of compressed text."""
        before = account.read["bytes"]
        image_bytes = 0
        inspector = Inspector(self.path, len(files), account)
        for file, name, sample in read_all(files, formats, inspector):
            image_bytes += len(getattr(sample, "encoded", b""))
            self._check_size(max(image_bytes, account.read["bytes"] - before))
            yield file, name, sample

    def _check_size(self, size: int) -> None:
        if size > self._limit:
            raise SettingError(
                f"{SETTING} is {self.path}, which has more than {self._limit / 1e9:g} GB: too much "
                "for a task that prepares its data in memory. task=causal_lm, classifier, clip and "
                "vlm stream any amount from task.data.train (docs/data.md). To prepare it all the "
                f"same, set {LIMIT} in the environment to more bytes"
            )

    def digest(self, cache_dir: str, with_names: bool) -> str:
        """Hash the files: local ones by their content, remote ones by their URL and metadata, and a
        `pipe:` by its command.

        The hash of local files is cached in `cache_dir` until a file's size or time changes.
        """
        files = [*self.train, *self.validation]
        with_names = with_names or bool(self.validation)
        if with_names:
            files.sort(key=lambda file: file.name.split("/"))
        paths = [None if file.url.startswith(PIPE) else path_on_disk(file.url) for file in files]
        stamps = [_stamp(path) for path in paths]
        memo = None
        if all(stamp is not None and stamp[0] < time.time() - SETTLED_S for stamp in stamps):
            key = json.dumps([with_names, [(file.url, file.name) for file in files], stamps])
            memo = Path(cache_dir, f".source-{hashlib.sha256(key.encode()).hexdigest()[:32]}")
            if memo.is_file() and re.fullmatch(rb"[0-9a-f]{64}", known := memo.read_bytes()):
                return known.decode()
        digest = hashlib.sha256()
        progress = ProgressLog(f"hashing {self.path}", "files", len(files))
        for file, path in zip(files, paths, strict=True):
            if with_names:
                digest.update(os.fsencode(file.name) + b"\0")
            digest.update(_content(file, path))
            progress.advance()
        if memo is not None:
            with contextlib.suppress(OSError):  # a cache that is read-only costs time, no more
                memo.parent.mkdir(parents=True, exist_ok=True)
                write_atomically(memo, digest.hexdigest())
        return digest.hexdigest()


def _limit() -> float:
    limit = os.environ.get(LIMIT) or MAX_BYTES
    with contextlib.suppress(ValueError):
        if float(limit) > 0:
            return float(limit)
    raise SettingError(f"{LIMIT} is {limit!r}; allowed: a number of bytes, as 1e10")


def _size(file: File) -> int:
    """Return the file's size, or 0 if only reading it would tell."""
    if file.size is None and os.path.isfile(file.url):
        return os.path.getsize(file.url)
    return file.size or 0


def _stamp(path: Path | None) -> tuple[float, int, int] | None:
    """Return a file's change time (which no program can set back), size and inode."""
    if path is None or not path.exists():
        return None
    stat = path.stat()
    return stat.st_ctime, stat.st_size, stat.st_ino


def _content(file: File, path: Path | None) -> bytes:
    if path is None:
        return (file.url + ("" if file.url.startswith(PIPE) else fingerprint(file.url))).encode()
    try:
        with path.open("rb") as content:
            return hashlib.file_digest(content, "sha256").digest()
    except (FileNotFoundError, PermissionError):  # reading will skip and name it
        return b""
