"""Files here or at a URL, as streams or as checked copies: bounded waits, retries with backoff.

HTTP and the hub's files are read by `web.py`, all else by fsspec. A stream that breaks off goes on
at the byte where it broke. Nothing limits how long a download takes while bytes keep coming.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import re
import select
import subprocess
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from errno import EDQUOT, ENOSPC
from pathlib import Path
from typing import IO, Any

import fsspec
import tenacity
from fsspec.callbacks import Callback
from fsspec.implementations.local import LocalFileSystem

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.files import appearing, is_url

from . import web
from .progress import ProgressLog
from .refusals import remedy

log = logging.getLogger(__name__)
SETTING = "task.data.path"
PIPE = "pipe:"  # as in webdataset: the output of a shell command
HUB = "hf://"
STALL_TIMEOUT_S = 60.0  # a try ends after so long without a byte
LISTING_S = 7200.0  # a listing may take so long, while its store answers
ATTEMPTS = 4  # at least
OUTAGE_S = 480.0  # tries go on for so long: less than ranks wait for each other
RETRY_AFTER_S = 1.0  # before the second try; doubled before each other
MAX_RETRY_AFTER_S = 30.0
BLOCK_BYTES = 2**22  # of one request to a store
BUFFER_BYTES = 2**16
# No try would change these.
FINAL = (FileNotFoundError, PermissionError, IsADirectoryError, web.Refused)
# Of what file systems tell about a file, what changes when its content does.
FINGERPRINT = ("size", "ETag", "Content-MD5", "md5Hash", "Last-Modified", "LastModified", "mtime")


class FetchError(OutageError):
    """A file cannot be had. That says nothing about its content, so it is never skipped."""


class Inaccessible(FetchError, SettingError):
    """The file is missing or forbidden, which another try does not change."""


class Abandoned(Exception):
    """Ends a copy that is no longer waited for."""


class Progress(Callback):
    """When the last bytes came; ends the copy once it is abandoned."""

    def __init__(self) -> None:
        super().__init__()
        self.heard = time.monotonic()
        self.abandoned = False

    def relative_update(self, inc: int = 1) -> None:
        self.heard = time.monotonic()
        if self.abandoned:
            raise Abandoned


def is_remote(path: str) -> bool:
    """Whether `path` is a URL or a command, and so no path of this machine."""
    return is_url(path) or path.startswith(PIPE)


def known_to_fsspec(url: str) -> bool:
    """Whether fsspec has the URL's protocol, installed or not (`pipe:`, for one, it has not)."""
    return is_url(url) and fsspec.utils.get_protocol(url) in fsspec.available_protocols()


def file_system(url: str) -> tuple[Any, str]:
    """fsspec's file system for `url`, and the path in it.

    Raises:
        ValueError: an unknown protocol, or its package is missing.
    """
    try:
        return fsspec.core.url_to_fs(url)
    except ImportError as error:
        raise SettingError(
            f"the data is at {url!r}: its protocol needs a package that is missing ({error})"
        ) from error
    except ValueError as error:
        known = ", ".join(fsspec.available_protocols())
        raise SettingError(
            f"the data is at {url!r} ({error}); allowed are the protocols of fsspec: {known}"
        ) from error


def path_on_disk(url: str) -> Path | None:
    """The file or folder on this machine that `url` names; None if it is elsewhere."""
    if not is_url(url):
        return Path(url)
    if web.is_http(url) or not known_to_fsspec(url):
        return None
    system, path = file_system(url)
    return Path(path) if isinstance(system, LocalFileSystem) else None


def retried[T](
    url: str, work: Callable[[], T], only: Callable[[Exception], bool] | None = None
) -> T:
    """The result of `work`, which is tried again while the failure may pass.

    Args:
        only: picks the errors that are waited for; all others are raised as they are.

    Raises:
        FetchError: the file is missing or forbidden, or `work` has failed for `OUTAGE_S`.
    """
    backoff = tenacity.wait_exponential(RETRY_AFTER_S, MAX_RETRY_AFTER_S)

    def may_pass(error: BaseException) -> bool:
        """Each file system has errors of its own, so every unknown one counts as an outage."""
        is_disk_full = isinstance(error, OSError) and error.errno in (ENOSPC, EDQUOT)
        if not isinstance(error, Exception) or isinstance(error, FetchError) or is_disk_full:
            return False
        if only is not None and not only(error):
            return False
        _refuse_if_final(url, error)
        return True

    def pause_s(state: Any) -> float:
        error = state.outcome.exception()
        asked_s = error.retry_after_s if isinstance(error, web.Unavailable) else 0.0
        return max(backoff(state), min(asked_s, OUTAGE_S - state.seconds_since_start))

    def failure(state: Any) -> str:
        error = state.outcome.exception()
        return f"{type(error).__name__}: {error}"

    def announce(state: Any) -> None:
        left_s = max(0.0, OUTAGE_S - state.seconds_since_start)
        text = "data: %s: %s; next try in %.0f s, giving up in %.0f s"
        log.warning(text, web.shown(url), failure(state), state.upcoming_sleep, left_s)

    def give_up(state: Any) -> None:
        raise _given_up(url, state.attempt_number, failure(state)) from state.outcome.exception()

    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(may_pass),
        stop=tenacity.stop_after_attempt(ATTEMPTS) & tenacity.stop_after_delay(OUTAGE_S),
        wait=pause_s,
        before_sleep=announce,
        retry_error_callback=give_up,
    )(work)


def _refuse_if_final(url: str, error: Exception) -> None:
    if (advice := remedy(url, error)) or isinstance(error, FINAL):
        said = str(error).strip().partition("\n")[0]
        status = f": {said}" if advice or web.is_http(url) else ""
        raise Inaccessible(
            f"{web.shown(url)} cannot be opened ({type(error).__name__}){status}"
            + (f"; {advice}" if advice else "")
        ) from error


def from_store[T](url: str, work: Callable[[Any, str], T]) -> T:
    """The result of `work(file system, path)`, bounded in time and retried. Raises as `retried`.

    The work may be a listing of many pages, of which fsspec tells nothing before the last. So it
    is waited for as long as the store answers another question, up to `LISTING_S`.
    """
    system, path = file_system(url)
    folder = re.split(r"/[^/]*[*?\[]", path)[0]

    def attempt() -> T:
        deadline, waiting = time.monotonic() + LISTING_S, ProgressLog(f"listing {url}")

        def answers() -> bool:
            waiting.advance(0)
            with suppress(*FINAL):  # a new name each time, which no cache knows
                _bounded(lambda _: system.info(f"{folder}/{uuid.uuid4().hex}"))
            return time.monotonic() < deadline

        return _bounded(lambda _: work(system, path), answers)

    return retried(url, attempt)


def _ask_store[T](url: str, work: Callable[[Any, str], T]) -> T:
    """As `from_store`, for work that is a single request."""
    system, path = file_system(url)
    return retried(url, lambda: _bounded(lambda progress: work(system, path)))


def fetch(url: str, target: Path, sha256: str | None = None) -> None:
    """Copy the file at `url` to `target`, which appears whole or not at all.

    Args:
        sha256: what the content must have; it is fetched up to `ATTEMPTS` times for that.

    Raises:
        ValueError: as `retried`, or the content is another one.
    """
    with appearing(target) as partial:
        for _ in range(ATTEMPTS):
            _download(url, partial)
            if (failure := _mismatch(partial, sha256)) is None:
                return
        raise _given_up(url, ATTEMPTS, str(failure))


def file_info(url: str) -> dict[str, Any]:
    """What its server tells of a file: `size` and more. Raises as `retried`."""
    if web.is_http(url):
        return retried(url, lambda: web.info(url, STALL_TIMEOUT_S))
    return _ask_store(url, lambda system, path: dict(system.info(path)))


def fingerprint(url: str) -> str:
    """What the file system tells of a file that changes when its content does.

    Raises:
        ValueError: there is no such file, or its file system does not answer.
    """
    found = file_info(url)
    return " ".join(f"{key}={found[key]}" for key in FINGERPRINT if found.get(key) is not None)


@contextmanager
def open_file(
    url: str, seeks: bool = False, typed: bool = False, size: int | None = None
) -> Iterator[IO[bytes]]:
    """A path, a URL or a `pipe:` as a buffered stream; only what is read is fetched.

    Args:
        seeks: the caller jumps about in it. Where the source allows no ranges, all of the file is
            then copied to a temporary one first.
        typed: `url` is the user's own word. Only then is a `pipe:` run: of a name that was found in
            a folder, a table or an index it is part of a path.
        size: of the file, where a listing has told it; that saves a request.

    Raises:
        FetchError: as `retried`, also from the stream's methods; a command has failed.
        OSError: of a file on this machine.
    """
    is_command = typed and url.startswith(PIPE)
    if not is_command and (path := path_on_disk(url)) is not None:
        with path.open("rb", buffering=BUFFER_BYTES) as file:
            yield file
        return
    raw = _Command(url) if is_command else _RemoteFile(url, seeks, size)
    with io.BufferedReader(raw, BUFFER_BYTES) as stream:
        if not seeks or raw.has_ranges():
            yield stream
            return
        with tempfile.TemporaryFile() as copy:
            _copy(url, stream, copy)
            copy.seek(0)
            yield copy


def expect(stream: IO[bytes], end: int) -> None:
    """Say that a stream of `open_file` will be read up to byte `end`, so that no more is asked of
    its server. Reading past it still works."""
    if isinstance(raw := getattr(stream, "raw", None), _RemoteFile):
        raw.expected_end = end


class _RemoteFile(io.RawIOBase):
    """A file at a URL; each read is retried by itself, so any number of breaks is survived."""

    def __init__(self, url: str, seeks: bool, size: int | None) -> None:
        super().__init__()
        self._url, self._position, self._size = url, 0, size
        self.expected_end: int | None = 0 if seeks else None  # None: the file is read through
        self._unexpected = 0  # bytes read in a row past that end
        self._http = web.Download(url, STALL_TIMEOUT_S) if web.is_http(url) else None
        if url.startswith(HUB):
            self._http = _ask_store(url, _hub_download)
        self._block = (0, b"")  # of a store: where it begins, and its bytes
        self._block_bytes = BLOCK_BYTES  # of the next one

    def has_ranges(self) -> bool:
        if self._http is None or self._url.startswith(HUB):
            return True
        return retried(self._url, self._http.has_ranges)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence == os.SEEK_END:
            offset += self._length()
        offset += self._position if whence == os.SEEK_CUR else 0
        if offset != self._position:
            self._position, self._unexpected = offset, 0
        return self._position

    def readinto(self, buffer: Any) -> int:
        end = self.expected_end
        if is_past := end is not None and end <= self._position:
            end = self._position + max(len(buffer), self._unexpected // 4)  # ranges grow
        if (http := self._http) is not None:
            content = retried(self._url, lambda: http.read(self._position, len(buffer), end))
        else:
            content = self._read_store(len(buffer), end)
        self._unexpected = self._unexpected + len(content) if is_past else 0
        buffer[: len(content)] = content
        self._position += len(content)
        return len(content)

    def close(self) -> None:
        if self._http is not None:
            self._http.close()
        super().close()

    def _length(self) -> int:
        if self._size is None and self._http is not None:
            self._size = self._http.size
        if self._size is None:
            self._size = int(file_info(self._url)["size"])
        return self._size

    def _read_store(self, count: int, end: int | None) -> bytes:
        start, block = self._block
        if not start <= self._position < start + len(block):
            start, size = self._position, self._length()
            if start >= size:
                return b""

            def read(system: Any, path: str) -> bytes:
                # A block shows no progress until it is whole: on a slow link, ask for less.
                wanted = self._block_bytes
                self._block_bytes = max(BUFFER_BYTES, wanted // 4)
                stop = min(start + wanted, size, end or size)
                # fsspec's own `cat_file` reads ahead, and throws that away
                is_plain = type(system).cat_file is fsspec.AbstractFileSystem.cat_file
                options = {"cache_type": "none"} if is_plain else {}
                block = bytes(system.cat_file(path, start=start, end=stop, **options))
                self._block_bytes = min(BLOCK_BYTES, 2 * wanted)
                return block

            block = _ask_store(self._url, read)
            self._block = (start, block)
        return block[self._position - start : self._position - start + count]


class _Command(io.RawIOBase):
    """The output of a `pipe:`; its end counts only if the command has succeeded."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url, self._position = web.shown(url), 0
        self._process = subprocess.Popen(
            url.removeprefix(PIPE), shell=True, stdout=subprocess.PIPE, bufsize=0
        )
        self._poll = select.poll()
        self._poll.register(self._process.stdout, select.POLLIN)  # type: ignore[arg-type]

    def has_ranges(self) -> bool:
        return False

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Any) -> int:
        assert self._process.stdout is not None
        progress = ProgressLog(f"waiting for {self._url}")
        while not self._poll.poll(1000):  # the user's command sets its own limits
            progress.advance(0)
        content = self._process.stdout.read(len(buffer))
        if not content and (code := self._process.wait()):
            raise FetchError(f"{self._url} cannot be opened: the command ended with code {code}")
        buffer[: len(content)] = content
        self._position += len(content)
        return len(content)

    def close(self) -> None:
        with self._process:  # closes the pipe, and waits
            self._process.kill()
        super().close()


def _hub_download(system: Any, path: str) -> web.Download:
    """A file of the hub over plain HTTP. Its own client makes a request for each block, and the hub
    limits their number."""
    from huggingface_hub.utils import build_hf_headers

    return web.Download(system.url(path), STALL_TIMEOUT_S, build_hf_headers(token=system.token))


def _download(url: str, target: Path) -> None:
    if web.is_http(url):
        with open_file(url) as stream, target.open("wb") as file:
            _copy(url, stream, file)
        return
    system, path = file_system(url)
    retried(url, lambda: _bounded(lambda seen: system.get_file(path, str(target), callback=seen)))


def _copy(url: str, stream: IO[bytes], target: IO[bytes]) -> None:
    progress = ProgressLog(f"fetching {web.shown(url)}", "bytes")
    while block := stream.read(BUFFER_BYTES):
        target.write(block)
        progress.advance(len(block))


def _given_up(url: str, tries: int, failure: str) -> FetchError:
    return FetchError(
        f"{web.shown(url)} could not be fetched in {tries} tries, the last one failed with: "
        f"{failure}"
    )


def _bounded[T](work: Callable[[Progress], T], is_alive: Callable[[], bool] = lambda: False) -> T:
    """The result of `work`, from a thread of its own, since not every file system bounds its waits.
    A thread that stalls is left behind and ends with its next byte, unless `is_alive` says to
    wait on."""
    progress = Progress()
    results: list[T] = []
    failures: list[Exception] = []

    def run() -> None:
        try:
            results.append(work(progress))
        except Exception as error:  # raised again by the caller's thread
            failures.append(error)

    thread = threading.Thread(target=run, name="fetch", daemon=True)
    thread.start()
    while thread.is_alive():
        left_s = progress.heard + STALL_TIMEOUT_S - time.monotonic()
        if left_s <= 0 and is_alive():
            progress.relative_update()
        elif left_s <= 0:
            progress.abandoned = True
            raise TimeoutError(f"nothing came for {STALL_TIMEOUT_S:g} s")
        thread.join(left_s)
    if failures:
        raise failures[0]
    return results[0]


def _mismatch(file: Path, sha256: str | None) -> str | None:
    if sha256 is None:
        return None
    with file.open("rb") as content:
        found = hashlib.file_digest(content, "sha256").hexdigest()
    if found == sha256:
        return None
    return (
        f"its sha256 is {found[:12]}..., the manifest has {sha256[:12]}...: it was changed after "
        "it was prepared, or not copied whole"
    )
