"""A file or folder in a store of fsspec, with as much of `Path` as `folders.py` needs."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

import fsspec

READ_ONLY = ("http", "https")
MOST_PAUSE_MS = 300  # between two attempts at a lock


@dataclass(frozen=True, slots=True)
class Url:
    """Endpoint and credentials come from the store's usual environment. All errors are OSErrors."""

    scheme: str
    path: PurePosixPath

    @classmethod
    def of(cls, url: str) -> Url:
        scheme, _, path = url.partition("://")
        return cls(scheme, PurePosixPath(path))

    @staticmethod
    def is_store(url: Any) -> bool:
        """Return whether fsspec could write there. Any other URL is left to the script's plugin."""
        scheme = str(url).partition("://")[0]
        try:
            return scheme not in READ_ONLY and bool(fsspec.get_filesystem_class(scheme))
        except (ImportError, ValueError):
            return False

    def __str__(self) -> str:
        return f"{self.scheme}://{self.path}"

    def __truediv__(self, below: str | PurePosixPath) -> Url:
        return Url(self.scheme, self.path / below)

    @property
    def name(self) -> str:
        return self.path.name

    @property
    def parts(self) -> tuple[str, ...]:
        return self.path.parts

    @property
    def parent(self) -> Url:
        return Url(self.scheme, self.path.parent)

    @property
    def parents(self) -> list[Url]:
        return [Url(self.scheme, parent) for parent in self.path.parents if parent.parts]

    def relative_to(self, folder: Url) -> PurePosixPath:
        return self.path.relative_to(folder.path)

    def exists(self) -> bool:
        return bool(self._call("exists"))

    def version(self) -> str:
        """Return a text that changes when the file does."""
        return str(self._call("ukey"))

    def glob(self, pattern: str) -> list[Url]:
        """Return the folder's entries whose names match; none if it cannot be listed."""
        try:
            names = [PurePosixPath(entry) for entry in self._call("ls", detail=False)]
        except OSError:
            return []
        return [self / name.name for name in names if name.match(pattern)]

    def mkdir(self, parents: bool, exist_ok: bool) -> None:
        """Make the folder, in a store that has folders."""
        with contextlib.suppress(OSError):  # a write will tell
            self._call("makedirs", exist_ok=exist_ok)

    def read_text(self, errors: str) -> str:
        return bytes(self._call("cat_file")).decode(errors=errors)

    def write_text(self, text: str) -> None:
        self._call("pipe_file", text.encode())

    @contextlib.contextmanager
    def locked(self, wait_s: float) -> Iterator[None]:
        """Let one process at a time change this file.

        Few stores have locks. A process writes a claim and then looks for others, so of two that
        come at once, at least one withdraws. A claim that stays for `wait_s` is of a dead process.
        """
        prefix = f"{self.name}.lock-"
        claim = self.parent / f"{prefix}{secrets.token_hex(8)}"
        deadline = time.monotonic() + wait_s
        self.parent.mkdir(parents=True, exist_ok=True)
        try:
            while True:
                claim.write_text("")
                claims = (url for url in self.parent.glob("*") if url.name.startswith(prefix))
                others = [other for other in claims if other != claim]
                if not others or time.monotonic() >= deadline:
                    break
                claim._remove()
                time.sleep(secrets.randbelow(MOST_PAUSE_MS) / 1000)
            for other in others:
                other._remove()
            yield
        finally:
            claim._remove()

    def _remove(self) -> None:
        with contextlib.suppress(OSError):
            self._call("rm_file")

    def _call(self, method: str, *arguments: Any, **options: Any) -> Any:
        try:
            store, path = fsspec.core.url_to_fs(str(self))
            store.invalidate_cache()
            return getattr(store, method)(path, *arguments, **options)
        except OSError:
            raise
        except Exception as error:  # each store's client has errors of its own
            raise OSError(f"{type(error).__name__}: {error}") from error
