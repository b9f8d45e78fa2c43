"""A data set of Hugging Face's `datasets` as a source, by its name, subset and split.

The library says which files these are. They are then streamed like any others: its own iterators
lose their shuffle buffer on resuming, and cannot divide a few shards among many readers.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import msgspec

from dd_lightning.errors import SettingError

from . import fetch
from .files import File
from .progress import ProgressLog
from .refusals import is_busy, is_outage, remedy
from .splits import TEST, TRAIN, VALIDATION, role_of_words, roles_of_folders

ALL = "all"  # as a subset: every one, unless one has this name
_NAME = re.compile(r"[A-Za-z0-9][\w-]*/\w[\w.-]*(?<!\.)")
_SUFFIX = re.compile(r"\.[a-z][a-z2]+$")
Listing = dict[str, list[File]]
_listings: dict[str, Listing] = {}  # of data sets on the hub, which limits the number of requests


def share_listings(broadcast: Callable[[bytes], bytes]) -> None:
    """Broadcast rank 0's file listings, so that no other rank queries the hub.

    Every rank must call this.
    """
    shared = broadcast(msgspec.msgpack.encode(_listings))
    _listings.update(msgspec.msgpack.decode(shared, type=dict[str, Listing]))


def is_hub_name(path: str) -> bool:
    """Return whether a path looks like `owner/name`, and there is no folder `owner` here."""
    looks_so = _NAME.fullmatch(path) and not _SUFFIX.search(path)
    return bool(looks_so) and not os.path.lexists(path.partition("/")[0])


def dataset_files(
    path: str, subsets: Sequence[str], split: str | None, revision: str | None, setting: str
) -> dict[str, list[File]]:
    """Return the files of a data set on the hub or in a folder, under TRAIN, VALIDATION and TEST.

    Args:
        subsets: the names of the subsets. If empty, the default subset is used.
        split: the split to return under TRAIN, or several joined by `+`. None means `train`, or the
            only split that is not named for validation or testing.

    Raises:
        SettingError: there is no such data set, subset or split, or `datasets` is missing.
        OutageError: the hub remains unreachable.
    """
    if os.path.exists(os.path.expanduser(path)):
        return _list(path, subsets, split, revision, setting)
    if (key := repr((path, list(subsets), split, revision))) not in _listings:
        _listings[key] = _list(path, subsets, split, revision, setting)
    return _listings[key]


def _list(
    path: str, subsets: Sequence[str], split: str | None, revision: str | None, setting: str
) -> Listing:
    """Ask `datasets` for the files of each subset, and sort them by their splits' roles."""
    listing: Listing = {TRAIN: [], VALIDATION: [], TEST: []}
    where = f"{setting} names the data set {path!r}"
    path = os.path.expanduser(path)
    where += "" if os.path.exists(path) else " (here there is no file of that name)"
    # A bare name may be a mistyped path, on a machine that never reaches the hub.
    hub = _Hub(path, revision, where, awaits_hub=bool(subsets or split or revision))
    with _library(where) as datasets:
        if list(subsets) == [ALL]:
            names = hub.ask(datasets.get_dataset_config_names)
            subsets = subsets if ALL in names else names
        progress = ProgressLog(f"listing {path}", "subsets", len(subsets))
        for subset in subsets or [None]:  # type: ignore[list-item]
            builder = hub.ask(datasets.load_dataset_builder, name=subset)
            splits = {str(name): urls for name, urls in builder.config.data_files.items()}
            wanted = split.split("+") if split else _default_splits(splits)
            if not set(wanted) <= set(splits):
                raise SettingError(
                    f"{where}, whose splits are {', '.join(splits)}, not {split or TRAIN!r}: name "
                    f"one, as in '{setting}={{path:{path},split:{next(iter(splits))}}}'"
                )
            for name, urls in splits.items():
                role = TRAIN if name in wanted else _held_out_role(name)
                if role is not None:
                    listing[role] += _files(urls, builder.base_path)
            progress.advance()
    # subsets may overlap, as `all` and its parts do
    return {role: list({file.url: file for file in listing[role]}.values()) for role in listing}


def _held_out_role(split: str) -> str | None:
    """Return VALIDATION or TEST if a split is named for that, and else None."""
    role = role_of_words(split, beside_train=True)
    return role if role in (VALIDATION, TEST) else None


def _default_splits(splits: Iterable[str]) -> list[str]:
    """Return the only split that is not held out, or `train` if there are several."""
    trainable = [name for name in splits if _held_out_role(name) is None]
    return [TRAIN] if len(trainable) > 1 else trainable


@contextmanager
def _library(where: str) -> Iterator[Any]:
    """Yield the `datasets` module, with its viewer's exports and download counter turned off."""
    try:
        import datasets
    except ImportError as error:
        raise SettingError(f"{where}, which needs pip install 'dd-lightning[datasets]'") from error
    config = datasets.config
    before = config.USE_PARQUET_EXPORT, config.HF_UPDATE_DOWNLOAD_COUNTS
    config.USE_PARQUET_EXPORT = config.HF_UPDATE_DOWNLOAD_COUNTS = False
    try:
        yield datasets
    finally:
        config.USE_PARQUET_EXPORT, config.HF_UPDATE_DOWNLOAD_COUNTS = before


@dataclass(frozen=True, slots=True)
class _Hub:
    """Asks `datasets` about one data set.

    Attributes:
        where: the words with which an error begins.
        awaits_hub: whether to try again if the hub cannot be reached. A busy hub is always awaited.
    """

    path: str
    revision: str | None
    where: str
    awaits_hub: bool

    def ask(self, function: Callable[..., Any], **options: Any) -> Any:
        """Call a function of `datasets` on the data set, and retry what is worth retrying."""

        def call() -> Any:
            try:
                return function(self.path, revision=self.revision, **options)
            except Exception as error:
                self._raise_in_our_terms(error)
                raise

        return fetch.retried(f"{fetch.HUB}datasets/{self.path}", call)

    def _raise_in_our_terms(self, error: Exception) -> None:
        """Raise the error that tells `fetch.retried` what to do, unless it knows this one."""
        import datasets
        from datasets.exceptions import DataFilesNotFoundError, DatasetNotFoundError

        message = " ".join(str(error).partition("Example of usage")[0].split())
        if isinstance(error, ValueError | RuntimeError):
            advice = "a subset is named as {path: ..., subset: NAME}, by a list, or as `all`"
            raise fetch.Inaccessible(f"{self.where}: {message} ({advice})") from error
        is_missing = isinstance(error, DataFilesNotFoundError | DatasetNotFoundError)
        if is_missing or os.path.isdir(self.path) or datasets.config.HF_HUB_OFFLINE:
            advice = "check the name or path; a gated or private set needs HF_TOKEN"
            raise fetch.Inaccessible(f"{self.where}: {message} ({advice})") from error
        if isinstance(error, FileNotFoundError) and "LocalEntryNotFound" in str(error):
            # The library's word for any answer but a 404. It keeps the answer only as context.
            earlier: BaseException | None = error
            while earlier := earlier and earlier.__context__:
                if is_outage(earlier):
                    raise ConnectionError(str(error)) from None
            advice = "check the path and the working folder, or this machine's access to the hub"
            raise fetch.Inaccessible(f"{self.where}, and the hub refuses it ({advice})") from None
        is_refusal = bool(remedy(fetch.HUB, error))
        is_unreachable = isinstance(error, OSError) and not (is_busy(error) or is_refusal)
        if is_unreachable and not self.awaits_hub:
            raise fetch.FetchError(f"{self.where}, but the hub fails: {error}") from error


def _files(urls: Sequence[str], base: str) -> list[File]:
    """Return a `File` for each URL, with the size that the library's listing has cached."""
    sizes = {url: os.path.getsize(url) for url in urls if not fetch.is_remote(url)}
    for folder in {url.rpartition("/")[0] for url in urls if url not in sizes}:
        for entry in fetch.from_store(folder, lambda system, at: system.ls(at, detail=True)):
            sizes[f"{folder}/{entry['name'].rpartition('/')[2]}"] = entry["size"]
    names = {url: url.removeprefix(base).lstrip("/") for url in urls}
    splits = roles_of_folders({name.rpartition("/")[0] for name in names.values()})
    return [
        File(url, name, sizes.get(url), splits=splits[name.rpartition("/")[0]])
        for url, name in names.items()
    ]
