"""Files in an fsspec store: a folder, or a bucket whose client sends large files in parts."""

from __future__ import annotations

import contextlib
import logging
import os
import posixpath
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import IO

import fsspec
import tenacity
from fsspec.callbacks import Callback
from fsspec.implementations.local import LocalFileSystem

from dd_lightning.algorithm.checks import refuse
from dd_lightning.settings.masking import bare_url

log = logging.getLogger(__name__)
BUCKETS = {"s3", "gs", "abfs", "oss"}  # stores without folders
READ_BYTES = 1 << 20  # of a local file at a time: it stays in the CPU's cache
PART_BYTES = 16 << 20  # s3fs has ten parts in memory at a time
MOST_PARTS = 5000  # of a file; S3 takes 10,000
PART_RETRIES = 12  # s3fs then bears an outage of about a minute; by default one of two seconds
RANGES_AT_ONCE = 10
RANGE_TRIES = 9  # of each range of a download, which take about two minutes


class Store:
    """The files below one URL. Its methods raise whatever the store's client raises.

    Attributes:
        progress: its `value` changes while bytes are uploaded.

    Raises:
        SettingError: fsspec does not know the URL's scheme, or lacks the package for it.
    """

    def __init__(self, url: str, below: str = "") -> None:
        self.url = bare_url(url)  # without a password, for messages
        try:
            self._fs, root = fsspec.url_to_fs(url)
        except (ValueError, ImportError) as error:
            allowed = "a folder, or a URL that fsspec can open, as s3://BUCKET/RUN"
            raise refuse("--mirror", self.url, allowed, f"{error}.") from error
        self._root: str = posixpath.join(root, below)
        names = self._fs.protocol
        schemes = [names] if isinstance(names, str) else names
        self._is_bucket = not BUCKETS.isdisjoint(schemes)
        self._is_s3 = "s3" in schemes
        self._for_parts = self._fs
        if self._is_s3:  # a client of its own, so that small requests report an outage soon
            self._for_parts, _ = fsspec.url_to_fs(url, skip_instance_cache=True)
            self._for_parts.retries = PART_RETRIES
        self.progress = Callback()
        self._has_warned = False

    def names(self, folder: str) -> set[str]:
        """Return the names in a folder, bypassing the client's cache."""
        self._fs.invalidate_cache()
        try:
            return set(map(posixpath.basename, self._fs.ls(self._path(folder), detail=False)))
        except FileNotFoundError:
            return set()

    def read(self, folder: str, name: str) -> bytes:
        """Return the whole content of a small file."""
        return bytes(self._fs.cat_file(self._path(folder, name)))

    def write(self, folder: str, name: str, blocks: Iterable[bytes]) -> None:
        """Write a file in one stream."""
        if not self._is_bucket:  # there it would make a bucket of a mistyped name
            self._fs.makedirs(self._path(folder), exist_ok=True)
        with self._fs.open(self._path(folder, name), "wb") as file:
            for block in blocks:
                file.write(block)
                self.progress.relative_update(len(block))
            if isinstance(self._fs, LocalFileSystem):
                file.flush()
                os.fsync(file.fileno())

    def upload(self, folder: str, name: str, file: IO[bytes], begin: int, end: int) -> None:
        """Upload a byte range of an open file, which may have been deleted meanwhile."""
        is_whole = (begin, end) == (0, os.fstat(file.fileno()).st_size)
        if not (self._is_bucket and is_whole and end > PART_BYTES):
            self.write(folder, name, blocks_of(file, begin, end))
            return
        options = {"chunksize": max(PART_BYTES, end // MOST_PARTS)} if self._is_s3 else {}
        os.lseek(file.fileno(), 0, os.SEEK_SET)  # outside Linux, /dev/fd shares the position
        source = f"/dev/fd/{file.fileno()}"
        target = self._path(folder, name)
        self._for_parts.put_file(source, target, callback=self.progress, **options)

    def download(self, folder: str, name: str, target: str) -> None:
        """Copy a file to a local path. From a bucket it comes in ranges, several at a time."""
        path = self._path(folder, name)
        if not self._is_bucket:
            self._fs.get_file(path, target)
            return
        size = self._for_parts.size(path)

        def fetch(begin: int) -> None:
            data = self._read_range(path, begin, min(size, begin + PART_BYTES))
            with open(target, "r+b") as file:
                file.seek(begin)
                file.write(data)

        with open(target, "wb"), ThreadPoolExecutor(RANGES_AT_ONCE) as threads:
            list(threads.map(fetch, range(0, size, PART_BYTES)))

    @tenacity.retry(
        # Each client has its own errors for a broken connection.
        retry=tenacity.retry_if_exception_type()
        & tenacity.retry_if_not_exception_type((FileNotFoundError, PermissionError)),
        stop=tenacity.stop_after_attempt(RANGE_TRIES),
        wait=tenacity.wait_exponential(multiplier=0.5, max=60),
        before_sleep=tenacity.before_sleep_log(log, logging.WARNING),
        reraise=True,
    )
    def _read_range(self, path: str, begin: int, end: int) -> bytes:
        return bytes(self._fs.cat_file(path, start=begin, end=end))

    def remove(self, folder: str, names: Iterable[str]) -> bool:
        """Delete files and return whether all are gone.

        A failure only costs space, so warn once.
        """
        try:
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    self._fs.rm_file(self._path(folder, name))
        except Exception as error:
            if not self._has_warned:
                log.warning("old files stay in %s, which grows meanwhile: %s", self.url, error)
            self._has_warned = True
            return False
        return True

    def _path(self, *names: str) -> str:
        return posixpath.join(self._root, *names)


def blocks_of(file: IO[bytes], begin: int, end: int) -> Iterator[bytes]:
    """Yield the bytes from `begin` to `end` of a local file, in small blocks."""
    for at in range(begin, end, READ_BYTES):
        yield os.pread(file.fileno(), min(READ_BYTES, end - at), at)
