"""Finds the images that the rows of a table or a JSON file hold or name."""

from __future__ import annotations

import base64
import itertools
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from .fetch import is_remote, open_file
from .files import File
from .records import (
    BadSample,
)

MAX_FOLDERS = 100  # beside a table, in which its images are looked for


class ImageFinder:
    """Reads the images of one file's rows.

    A path is relative to `folder`, if given. Else it is relative to the file, to this process, or
    to the one folder nearby in which the first image is found, as `images/` or `../train2017/`.
    """

    def __init__(self, file: File, folder: str | None) -> None:
        self._beside, _, self._name = file.url.partition("?")[0].rpartition("/")
        self._is_elsewhere = "://" in self._beside  # also where a command fetches it
        self._is_given = folder is not None
        self._root = None if folder is None else os.path.expanduser(folder).rstrip("/")

    def read(self, cell: Any) -> bytes:
        """Read a cell: bytes, a path, a `data:` URL, or `{bytes, path}`. Raises BadSample."""
        if isinstance(cell, Mapping):
            cell = cell.get("bytes") or cell.get("path") or cell.get("url")
        if isinstance(cell, bytes):
            return cell
        if not isinstance(cell, str):
            raise BadSample("no image", f"a {type(cell).__name__}; needed: its bytes or its path")
        if cell.startswith("data:image/"):
            with suppress(ValueError):
                return base64.b64decode(cell.partition(",")[2])
        path = cell.strip()
        if max(map(len, path.split("/"))) > 255 or len(path) > 4000:  # the file system's limits
            raise BadSample("no image", f"a string that is no path: {path[:20]}...")
        # A row of data must never make us fetch a URL or run a command.
        if is_remote(path) or "\0" in path:
            raise BadSample("an address, no path", "download the images first, as with img2dataset")
        if not os.path.exists(f"{self._beside}/{path}"):  # as Windows writes it
            path = path.replace("\\", "/")
        if not (self._is_given or self._is_elsewhere):
            for url in filter(os.path.exists, (os.path.join(self._beside, path), path)):
                return read_file(url, "no such image")
        for root in [self._root] if self._root is not None else self._roots(path):
            with suppress(BadSample):
                url = f"{root}/{path}" if is_remote(root) else os.path.join(root, path)
                image = read_file(url, "no such image")
                self._root = root
                return image
        raise BadSample("no such image", f"{path[:200]}; name its folder as task.data.image_folder")

    def _roots(self, path: str) -> Iterator[str]:
        """Yield the folders to which an image's path may be relative, the likeliest first."""
        here = self._beside
        above = self._beside.rpartition("/")[0]
        last_word = re.split(r"[_-]", self._name.partition(".")[0])[-1]  # captions_train2017.json
        yield here
        for folder in (here,) if above.endswith(":/") else (here, above):
            yield from (
                f"{folder}/{subfolder}"
                for subfolder in (last_word, f"images/{last_word}", "images")
            )
        if not above.endswith(":/"):
            yield above
        holders = [
            subfolder
            for subfolder in self._subfolders
            if os.path.exists(os.path.join(subfolder, path))
        ]
        if len(holders) == 1:
            yield holders[0]

    @cached_property
    def _subfolders(self) -> list[str]:
        if self._is_elsewhere:
            return []
        with os.scandir(self._beside or "/") as entries:
            return list(
                itertools.islice((entry.path for entry in entries if entry.is_dir()), MAX_FOLDERS)
            )


def read_file(url: str, missing: str) -> bytes:
    """Read an image's or a caption's file. Raises BadSample(missing) if it does not exist."""
    try:
        with open_file(url) as stream:
            return stream.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        raise BadSample(missing, url) from None
    except PermissionError as error:
        raise BadSample("file cannot be opened", error) from None
    except ValueError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            raise BadSample(missing, error) from None
        raise
