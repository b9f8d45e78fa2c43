"""Lists the files that a user names by a file, folder, glob, brace list or URL.

Only names and sizes are looked at. The names tell which files are the user's validation and test
sets.
"""

from __future__ import annotations

import functools
import glob
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import unquote

from braceexpand import braceexpand
from fsspec.utils import glob_translate

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account

from . import fetch, web
from .progress import ProgressLog
from .splits import (
    TEST,
    TRAIN,
    VALIDATION,
    paired_roles,
    role_of_stem,
    role_of_words,
    roles_of_folders,
)

IMAGE_SUFFIXES = (
    *(".png", ".jpg", ".jpeg", ".jfif", ".webp", ".avif", ".gif"),
    *(".bmp", ".ppm", ".pgm", ".tif", ".tiff"),
)
MAX_NAMES = 1_000_000  # of a brace list
MAX_HTTP_DEPTH = 8  # a server may link a folder into itself
PARALLEL_REQUESTS = 16
MAX_ASKED = 32  # of more files than this, a server is not asked for each one's size
_JUNK = re.compile(r"(^|/)(\.|__MACOSX/)")
_SHARD = re.compile(r"((?!file:|local:)\w+://[^*?\[]+)/([^/*?\[]+\.[a-zA-Z]\w*)")
_PROSE = (".txt", ".md")


@dataclass(frozen=True, slots=True)
class File:
    """One file of a source.

    Args:
        url: an absolute path, a URL or a `pipe:`.
        name: the path below the folder that the user named, with `/` as separator. It is the same
            in every copy of the data.
        size: bytes; None for a single image and for a `pipe:`.
        named: the user has named this very file; it was not found in a folder or by a glob.
        real: the resolved path, if the file was reached through symbolic links.
        splits: the split that each folder in `name` stands for. It is empty if no folder names a
            split.
        only_train: whether to skip rows whose `split` column says validation or test.
        pieces: the least number of chunks for a file that can be cut anywhere. It is 0 with
            `order="sequential"`.
    """

    url: str
    name: str
    size: int | None
    named: bool = False
    real: str = ""
    splits: tuple[str | None, ...] = ()
    only_train: bool = False
    pieces: int = 0

    @property
    def identity(self) -> str:
        """A key that is equal for all links to one file, and for all spellings of its URL."""
        return self.real or (unquote(self.url) if web.is_http(self.url) else self.url)

    def has_suffix(self, *suffixes: str) -> bool:
        """Return whether the name ends in one of the suffixes, in any letter case."""
        return self.name.lower().endswith(suffixes)


@dataclass(frozen=True, slots=True)
class Roles:
    """The files of a source, by what their names say they are for."""

    train: list[File]
    validation: list[File]
    test: list[File] = field(default_factory=list)


def list_files(paths: str | Sequence[str], setting: str, account: Account) -> list[File]:
    """List the files that `paths` name, each once, following links and skipping hidden files.

    Args:
        paths: files, folders, globs or URLs. `::` joins several in one string, as in webdataset.
        setting: the setting's name for error messages, such as "task.data.train".

    Raises:
        ValueError: a path does not exist or holds no file.
    """
    by_url: dict[str, File] = {}
    progress = ProgressLog(f"listing {setting}", "files")
    patterns = list(_patterns(paths, setting))
    for pattern in patterns:
        is_empty = True
        for file in _files_of(pattern, setting, len(patterns) > MAX_ASKED):
            progress.advance()
            is_empty = False
            if not file.named and _JUNK.search(file.name):
                account.note("left_out", "hidden", file.name)
            else:
                by_url.setdefault(file.url, file)
        if is_empty:
            raise SettingError(
                f"{setting} names {web.shown(pattern)!r}, where there is no file; allowed: a file, "
                "a folder, a glob, a brace list or a URL"
            )
    folders = roles_of_folders({file.name.rpartition("/")[0] for file in by_url.values()})
    listed = []
    for file in by_url.values():
        splits = folders[file.name.rpartition("/")[0]]
        listed.append(replace(file, splits=splits) if any(splits) else file)
    return listed


def with_sizes(files: Sequence[File]) -> list[File]:
    """Return the files with their sizes, asking the server where the listing gave none.

    Raises:
        ValueError: a file is missing, or its server does not answer.
    """
    unknown = [
        file.url
        for file in files
        if file.size is None
        and not (file.url.startswith(fetch.PIPE) or file.has_suffix(*IMAGE_SUFFIXES))
    ]
    if not unknown:
        return list(files)
    sizes = {}
    progress = ProgressLog("asking for sizes", "files", len(unknown))
    with ThreadPoolExecutor(PARALLEL_REQUESTS) as pool:
        for url, info in zip(unknown, pool.map(fetch.file_info, unknown), strict=True):
            sizes[url] = info["size"]
            progress.advance()
    return [replace(file, size=sizes[file.url]) if file.url in sizes else file for file in files]


def spread[T](items: Sequence[T], count: int) -> list[T]:
    """Return at most `count` items, evenly spaced from the first to the last."""
    if len(items) <= count:
        return list(items)
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def estimate_bytes(files: Sequence[File]) -> int:
    """Return the files' total size. Unknown sizes are estimated from a few files of each suffix."""
    total = sum(file.size or 0 for file in files)
    unknown = defaultdict(list)
    for file in files:
        if file.size is None and not file.url.startswith(fetch.PIPE):
            unknown[os.path.splitext(file.name)[1]].append(file.url)
    for urls in unknown.values():
        if fetch.is_remote(urls[0]):
            sizes = [fetch.file_info(url)["size"] or 0 for url in spread(urls, 4)]
        else:
            sizes = [
                os.path.getsize(url) if os.path.exists(url) else 0 for url in spread(urls, 256)
            ]
        total += sum(sizes) * len(urls) // len(sizes)
    return total


def by_role(files: Sequence[File], account: Account) -> Roles:
    """Sort files into training and validation by names such as `val/` or `valid.txt`. Test sets and
    second links to a file are left out. A file that the user named keeps the role it was given."""
    has_train = any(role_of(file, beside_train=True) == TRAIN for file in files)
    paired = paired_roles(
        file.name
        for file in files
        if not (file.has_suffix(*IMAGE_SUFFIXES) or {VALIDATION, TEST} & set(file.splits))
    )
    files_of_role: dict[str, list[File]] = {TEST: [], VALIDATION: [], TRAIN: []}
    for file in files:
        role = None if file.named else paired.get(file.name) or role_of(file, has_train)
        files_of_role[role or TRAIN].append(file)
    keep(files_of_role[TEST], [], "a test set", account)
    held_out = {file.identity for file in files_of_role[TEST] + files_of_role[VALIDATION]}
    roles = Roles([], files_of_role[VALIDATION], files_of_role[TEST])
    seen = set()
    for file in files_of_role[TRAIN]:
        if file.identity in held_out:
            account.note("left_out", "a link to what is held out", file.name)
        elif file.has_suffix(*IMAGE_SUFFIXES):  # one image may be in two classes
            roles.train.append(file)
        elif file.identity in seen:
            account.note("left_out", "a second link to one file", file.name)
        else:
            seen.add(file.identity)
            role = paired.get(file.name) or role_of(file, beside_train=True)
            roles.train.append(replace(file, only_train=role in (None, TRAIN)))
    return roles


def role_of(file: File, beside_train: bool) -> str | None:
    """Return the split that a file's folders name, or else the split that its own name gives.

    Args:
        beside_train: other files are named for training. Among notes, `blood_test.txt` is no test
            set; beside `wiki.train.txt`, `wiki.test.txt` is.
    """
    role = next(filter(None, file.splits), None)
    name = file.name.rpartition("/")[2]
    if role in (VALIDATION, TEST) or file.has_suffix(*IMAGE_SUFFIXES):
        return role
    if role == TRAIN:
        return role_of_stem(name) or role  # `training/val.txt`, whatever lies beside it
    if file.has_suffix(*_PROSE) and not beside_train:
        return role_of_stem(name)
    return role_of_words(name, beside_train)


def keep(files: Sequence[File], kept: Sequence[File], reason: str, account: Account) -> list[File]:
    """Return `kept`, and record the rest of `files` as left out."""
    urls = {file.url for file in kept}
    for file in files:
        if file.url not in urls:
            account.note("left_out", reason, file.name)
    return list(kept)


def describe(role: str, path: str, files: Sequence[File], weight: float = 1.0) -> dict[str, object]:
    """Summarize a data source's file count, size and weight as an entry of `Account.sources`."""
    sizes = [file.size for file in files if file.size is not None]
    size = sum(sizes) if len(sizes) == len(files) else None
    return {"role": role, "path": path, "files": len(files), "bytes": size, "weight": weight}


def _patterns(paths: str | Sequence[str], setting: str) -> Iterator[str]:
    """Split the paths at `::`, and expand brace lists such as `shard-{000..127}.tar`."""
    for path in [paths] if isinstance(paths, str) else paths:
        if os.path.exists(path):  # whatever characters its name has
            yield path
            continue
        for part in re.split(r"::(?![^\[]*\])", path):  # not in [::1]
            try:
                names = list(itertools.islice(braceexpand(part, escape=False), MAX_NAMES + 1))
            except ValueError:
                raise SettingError(f"{setting} is {part!r}, whose braces do not match") from None
            if len(names) > MAX_NAMES:
                raise SettingError(f"{setting} names more than {MAX_NAMES:,} files: {part}")
            yield from names


def _files_of(pattern: str, setting: str, is_one_of_many: bool) -> Iterator[File]:
    if pattern.startswith(fetch.PIPE):
        yield File(pattern, pattern, None, named=True)
    elif web.is_http(pattern):
        yield from _on_server(pattern)
    elif is_one_of_many and (shard := _SHARD.fullmatch(pattern)):
        # A request for each of many shards would be slow, so the store is not asked yet.
        yield File(pattern, shard[2], None, named=True, real=f"{_canonical(shard[1])}/{shard[2]}")
    elif (path := fetch.path_on_disk(pattern)) is not None:
        yield from _on_disk(os.path.abspath(path.expanduser()), setting)
    else:
        yield from _in_store(pattern)


@functools.lru_cache
def _canonical(folder: str) -> str:
    system, path = fetch.file_system(folder)
    return str(system.unstrip_protocol(path)).rstrip("/")


def _root(pattern: str) -> str:
    """Return the folder before the first wildcard, with its slash."""
    return re.split(r"[*?\[]", pattern)[0].rpartition("/")[0] + "/"


def _on_disk(path: str, setting: str) -> Iterator[File]:
    """List a local file, folder or glob."""
    if not os.path.exists(path) and os.path.isfile(f"{path}.idx"):  # Megatron's prefix
        path += ".bin"
    if os.path.isfile(path):
        real = os.path.realpath(path)
        yield File(path, os.path.basename(path), os.path.getsize(path), named=True, real=real)
        return
    root = path  # as far as it exists it is no pattern, whatever characters it has
    while not os.path.isdir(root):
        root = os.path.dirname(root)
    pattern = os.path.relpath(path, root)
    root = os.path.join(root, "")
    seen: set[str] = set()
    try:
        for name in sorted(glob.glob(pattern, root_dir=root, recursive=True)):
            match = os.path.normpath(root + name)
            paths = (
                _walk(match, seen) if os.path.isdir(match) else [(match, os.path.realpath(match))]
            )
            for url, real in paths:
                if url.lower().endswith(IMAGE_SUFFIXES):
                    size = None  # There may be millions of images, too many to stat.
                else:
                    size = os.path.getsize(url) if os.path.exists(url) else 0
                yield File(url, url.removeprefix(root), size, real="" if real == url else real)
    except OSError as error:
        raise SettingError(f"{setting}: {error.filename} cannot be listed ({error})") from error


def _walk(folder: str, seen: set[str]) -> Iterator[tuple[str, str]]:
    """Yield each file below the folder, as its path and as its path with links resolved."""
    if (real := os.path.realpath(folder)) in seen:  # links may lead in a circle
        return
    seen.add(real)
    with os.scandir(folder) as listing:
        entries = sorted(listing, key=lambda entry: entry.name)
    for entry in entries:
        if entry.is_dir() and not entry.name.startswith("."):
            yield from _walk(entry.path, seen)
        elif entry.is_symlink():
            yield entry.path, os.path.realpath(entry.path)
        else:  # a hidden folder is left out as one
            yield entry.path, f"{real}/{entry.name}"


def _in_store(url: str) -> Iterator[File]:
    """List a file, folder or glob in an object store, through fsspec."""
    system, path = fetch.file_system(url)
    is_glob = glob.has_magic(path)
    if not is_glob and len(Path(path).suffix) > 1 and not url.endswith("/"):
        info = fetch.file_info(url)
        if info["type"] == "file":
            real = system.unstrip_protocol(path)
            yield File(url, path.rpartition("/")[2], info["size"], named=True, real=real)
            return
    root = _root(path) if is_glob else path.rstrip("/") + "/"
    if is_glob:
        entries = fetch.from_store(url, lambda fs, at: fs.glob(at, detail=True))
        folders = [name for name in entries if entries[name]["type"] != "file"]
    else:
        entries = {}
        folders = [path]
    for folder in folders:
        entries |= fetch.from_store(
            system.unstrip_protocol(folder), lambda fs, at: fs.find(at, detail=True)
        )
    for name, info in sorted(entries.items()):
        if info["type"] == "file" and not name.endswith("/"):
            yield File(system.unstrip_protocol(name), name.removeprefix(root), info["size"])


def _on_server(url: str) -> Iterator[File]:
    """List a file, folder or glob on an HTTP server, by following the links of its index pages."""
    address = url.partition("?")[0]
    name = unquote(address.partition("://")[2].partition("/")[2].rpartition("/")[2])
    if "*" not in address and ("." in name or "?" in url):
        yield File(url, name, None, named=True)
        return
    root = address.partition("*")[0].rpartition("/")[0] if "*" in address else address.rstrip("/")
    wanted = unquote(address.removeprefix(root)).strip("/") or "**"
    matches = [re.compile(glob_translate(pattern)).match for pattern in (wanted, f"{wanted}/**")]
    for link in _index(root + "/", MAX_HTTP_DEPTH):
        name = unquote(link.removeprefix(root + "/"))
        if any(match(name) for match in matches):
            yield File(link, name, None)


def _index(folder: str, depth: int) -> Iterator[str]:
    """Yield the URLs of the files below a folder of a server, at most `depth` folders down."""
    for url in fetch.retried(folder, lambda: web.links(folder, fetch.STALL_TIMEOUT_S)):
        if not url.endswith("/"):
            yield url
        elif depth:
            yield from _index(url, depth - 1)
        else:
            raise SettingError(f"{web.shown(url)} lies more than {MAX_HTTP_DEPTH} folders deep")
