"""What every format's reader gives: the records of any part of a file, not yet decoded.

A file consists of chunks that can be read alone (row groups, ranges of bytes). Each record of a
chunk has a fixed place in [0, 1), so parts that do not overlap share no record and miss none.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Literal, NamedTuple, NoReturn, Protocol

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account

from .fetch import FetchError, open_file
from .files import File
from .progress import ProgressLog
from .splits import TEST, VALIDATION, role_of_word

log = logging.getLogger(__name__)
MAX_SKIPPED = 0.1  # share of bad samples, and of damaged files, above which reading fails
TOLERATED = {"samples": 20, "files": 2}  # so few may be bad whatever their share
MAX_REMEMBERED = 1_000_000  # bad samples that are not counted again in a later epoch
MAX_WARNINGS = 10
SPLIT = "split"  # the column that says of each row what it is for
_LFS = b"version https://git-lfs"  # begins the 130 bytes that a clone has in place of a file
_GOLDEN = (math.sqrt(5) - 1) / 2


class BadSample(Exception):
    """A sample cannot be used. `reason` names the kind of fault, and `detail` this instance."""

    def __init__(self, reason: str, detail: object = "") -> None:
        super().__init__(f"{reason} ({detail})" if detail else reason)
        self.reason = reason


class BadFile(BadSample):
    """The rest of a chunk cannot be read."""


class Unfit(BadSample):
    """A row is intact, but lacks what the task reads: it is another kind of data."""


class UnfitFile(Unfit, BadFile):
    """All rows of a file are `Unfit`, as its columns show."""


class Unused(BadSample):
    """A row is skipped on purpose. It is counted, but not against `max_skipped`."""


class Part(NamedTuple):
    """A share of the data, as the interval [start, end) within [0, 1). The bounds are exact
    fractions, so that neighbouring parts agree on their border."""

    start: Fraction = Fraction(0)
    end: Fraction = Fraction(1)

    def share(self, index: int, count: int) -> Part:
        """Split this part into `count` equal parts, and return the one at `index`."""
        width = (self.end - self.start) / count
        return Part(self.start + index * width, self.start + (index + 1) * width)

    def within(self, start: Fraction, width: Fraction) -> Part:
        """Return the overlap with a range, rescaled so that the range runs from 0 to 1."""
        return Part(
            max(Fraction(0), (self.start - start) / width),
            min(Fraction(1), (self.end - start) / width),
        )

    def of(self, length: int) -> range:
        """Return this part's range of indices among `length` items, for formats that can seek."""
        return range(int(self.start * length), int(self.end * length))

    def owns(self) -> Callable[[int], bool]:
        """Return a test of whether a record's number is in this part, for formats that cannot seek.
        Multiples of the golden ratio spread evenly over [0, 1), however many records there are."""
        start = float(self.start)
        end = float(self.end)
        return lambda number: start <= (number + 0.5) * _GOLDEN % 1 < end


class Record(NamedTuple):
    """One sample as it is stored.

    Args:
        size: the bytes that the record takes in memory.
        done: the fraction of the chunk's part that has been read, including this record.
        value: the picklable raw data that `decode` turns into the sample.
        number: the number by which `Part.owns` assigns the record to a reader. All captions of one
            image have the same number.
        offset: the uncompressed bytes before the record, in a file that is read as a stream.
    """

    name: str
    size: int
    done: float
    value: Any
    decode: Callable[[Any], Any]
    number: int = 0
    offset: int = 0

    def load(self) -> Any:
        """Decode and return the sample, whose `repaired` lists any repairs. Raises BadSample."""
        return self.decode(self.value)


class Read(Protocol):
    """Gives the records of a chunk's part in stored order, and raises BadFile."""

    def __call__(self, chunk: int, part: Part, offset: int = 0) -> Iterator[Record]: ...


@dataclass(frozen=True, slots=True)
class Chunks:
    """An open file, divided into `count` chunks whose reads may be interleaved.

    Args:
        access: how a reader gets its part. With "range" it reads only that range of a chunk. With
            "group" it reads the whole chunk, and with "stream" the whole file, and keeps its
            records by their numbers.
        memory_bytes: the approximate memory needed to read one chunk.
        has_paths: whether the rows hold paths of images rather than the images.
        is_checked: whether opening the file has shown that its rows have what the task reads.
        can_jump: `read` can begin at a record's `offset`; numbers then count from there.
        classes: the names that the file gives to the numbers in a column, by column.
    """

    count: int
    read: Read
    access: Literal["range", "group", "stream"] = "range"
    memory_bytes: int = 0
    has_paths: bool = False
    is_checked: bool = False
    can_jump: bool = False
    classes: Mapping[str, Sequence[str]] | None = None


Opener = Callable[[File], AbstractContextManager[Chunks]]


class Formats(Protocol):
    """The readers of one kind of data: `TextFormats` or `ImageFormats`."""

    def select(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Return the files that hold the data, and record the others as left out."""
        ...

    def select_by_suffix(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Select files by their suffixes, for `order=sequential` and for prepared shards."""
        ...

    def __call__(self, file: File) -> AbstractContextManager[Chunks]:
        """Open one of the selected files."""
        ...


@contextmanager
def open_chunks(opener: Opener, file: File) -> Iterator[Chunks]:
    """Open a file with `opener`. Damage shows as a last record whose `load` raises BadFile.

    Raises:
        FetchError: the file's server is away or refuses; the data may well be good.
    """
    with ExitStack() as stack:
        try:
            _check_not_pointer(file)
            chunks = stack.enter_context(opener(file))
        except (BadFile, FileNotFoundError, PermissionError) as error:
            record = _damage(file, error)
            chunks = Chunks(1, lambda chunk, part, offset=0: iter([record]))

        def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
            try:
                yield from chunks.read(chunk, part, offset)
            except BadFile as error:
                yield _damage(file, error)

        yield replace(chunks, read=read)


@contextmanager
def damage_as(reason: str, *kinds: type[BaseException]) -> Iterator[None]:
    """Turn a parser's errors into BadFile; those of the network and the disk stay what they are."""
    try:
        yield
    except kinds as error:
        if isinstance(error, FetchError) or getattr(error, "errno", None) is not None:
            raise
        raise BadFile(reason, error) from error


class Inspector:
    """Counts good and bad records in `account`, and raises an error if too many are bad.

    Args:
        source: the data source's name, for messages.
        files: the number of files that the records come from.
        max_skipped: share of the samples seen, and of the files, that may be bad. 0 allows none.
    """

    def __init__(
        self, source: str, files: int, account: Account, max_skipped: float = MAX_SKIPPED
    ) -> None:
        self.source = source
        self.account = account
        self._max_skipped = max_skipped
        self._seen = {"samples": 0, "files": files}
        self._bad = {"samples": 0, "files": 0}
        self._known: set[int] = set()
        self._skipped = Account()
        self._last = ""

    def accept(self, record: Record, loaded: Any, is_first_epoch: bool = True) -> bool:
        """Count the result of `attempt(record.load)`, and return whether it is a usable sample.

        Raises:
            ValueError: too many samples or files are bad.
        """
        if not isinstance(loaded, Unused):
            self._seen["samples"] += 1
        if isinstance(loaded, BadSample):
            self._skip(record.name, loaded)
            return False
        self.account.read["bytes"] += record.size
        if is_first_epoch:
            for reason in loaded.repaired:
                self.account.note("repaired", reason, record.name)
        return True

    def nothing_read(self) -> ValueError:
        """Return the error for a pass over the data that gave no sample."""
        why = "; ".join(self._skipped.lines_of("skipped")) or "it is empty"
        return SettingError(f"{self.source} has no usable sample: {why}{self._last}")

    def _skip(self, name: str, error: BadSample) -> None:
        key = hash(name)
        if key in self._known:
            return
        if len(self._known) < MAX_REMEMBERED:
            self._known.add(key)
        self.account.skip(error.reason, name, self.source)
        self._skipped.note("skipped", error.reason, name)
        if isinstance(error, Unused):
            return
        if sum(self._bad.values()) < MAX_WARNINGS:
            log.warning("data: skipped %s: %s", name, error)
        self._last = f"; the last one: {error}"
        unit = "files" if isinstance(error, BadFile) else "samples"
        self._bad[unit] += 1
        bad = self._bad[unit]
        seen = self._seen[unit]
        if not self._max_skipped or bad > max(TOLERATED[unit], self._max_skipped * seen):
            raise SettingError(
                f"{self.source}: {bad} of {seen} {unit} are bad, allowed is a share of "
                f"{self._max_skipped:g} (task.data.max_skipped); "
                f"{'; '.join(self._skipped.lines_of('skipped'))}{self._last}"
            )


def attempt(load: Callable[[], Any]) -> Any:
    """Return the loaded sample, or the BadSample that says why there is none."""
    try:
        return load()
    except BadSample as error:
        return error


def read_all(
    files: Sequence[File], opener: Opener, inspector: Inspector
) -> Iterator[tuple[File, str, Any]]:
    """Yield the file, name and content of every good sample, in stored order.

    Raises:
        ValueError: too many samples or files are bad, or no sample is usable.
    """
    progress = ProgressLog(f"reading {inspector.source}", "samples")
    is_empty = True
    for file in files:
        with open_chunks(opener, file) as chunks:
            for chunk in range(chunks.count):
                for record in chunks.read(chunk, Part()):
                    progress.advance()
                    loaded = attempt(record.load)
                    if inspector.accept(record, loaded):
                        is_empty = False
                        yield file, record.name, loaded
    if is_empty:
        raise inspector.nothing_read()


def check_split(file: File, split: object) -> None:
    """Raise Unused if a row of a training file has a `split` that says validation or test."""
    if file.only_train and isinstance(split, str) and role_of_word(split) in (VALIDATION, TEST):
        raise Unused(f"its {SPLIT} is {split!r}")


def fail(error: BadSample) -> NoReturn:
    """Raise the error. This is the `decode` of a record that is known to be bad."""
    raise error


def _check_not_pointer(file: File) -> None:
    if 100 < (file.size or 0) < 200:
        with open_file(file.url) as stream:
            if stream.read(len(_LFS)) == _LFS:
                raise BadFile("only a pointer of Git LFS: run `git lfs pull`")


def _damage(file: File, error: Exception) -> Record:
    bad = error if isinstance(error, BadFile) else BadFile("file cannot be opened", error)
    return Record(file.name, 0, 1.0, bad, fail)
