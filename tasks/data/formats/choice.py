"""Chooses which files of a folder are the data.

The format with the most bytes is chosen, and leaving out more bytes than are kept is an error.
Files that the user has named are always kept.
"""

from __future__ import annotations

import itertools
import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.fetch import is_remote
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
    by_role,
    estimate_bytes,
    keep,
    role_of,
    spread,
)
from dd_lightning.tasks.data.records import (
    Opener,
    Part,
    Unfit,
    attempt,
    open_chunks,
)
from dd_lightning.tasks.data.splits import TRAIN

from .coco import is_of_other_task
from .reading import (
    COMPRESSIONS,
)
from .table import CAPTIONS, FORMATS, IMAGE, PLAIN, TAR, TEXT, TOKENS, Format, format_of

INSPECTED = {"local": 1000, "remote": 16}  # at most so many families of files are looked into
INSPECTED_ROWS = 20
ARCHIVES = (".zip", *TAR.suffixes)
_CARD = re.compile(r"(^|/)(readme|licen[sc]e|changelog)([._-][^/]*)?$", re.IGNORECASE)
_SIDE_FILE = re.compile(
    r"(^|/)(([^/]*[-_])?(merges\.txt|vocab\.(txt|json|bpe))|tokenizer[\w-]*\.(json|model)"
    r"|(dataset_(infos?|dict)|state|special_tokens_map)\.json|cache-[0-9a-f]+(_\w+)?\.arrow)$"
    r"|\.(idx|ds\.(index|metadata|loss)|py|ipynb)$"
)
Rival = tuple[list[File], list[File]]  # the files of a format, and the files that these lead to
_NUMBER = re.compile(r"-[0-9a-f]{16}|\d+")


def choose(
    files: Sequence[File], kind: str, opener: Opener, setting: str, account: Account
) -> list[File]:
    """Return the files that hold the data, and record the others as left out.

    Args:
        kind: TEXT, CAPTIONS or CLASSES.

    Raises:
        SettingError: no file holds such data, or more bytes would be left out than kept.
    """
    notes = Account()
    data = without_side_files(files, kind, notes)
    by_format: dict[Format | None, list[File]] = defaultdict(list)
    for file in data:
        by_format[format_of(file, kind)].append(file)
    images = by_format.pop(IMAGE, [])
    stems = {_stem(file) for file in images} if kind == CAPTIONS else set()
    unknown = by_format.pop(None, [])
    captions = [file for file in unknown if file.has_suffix(".txt") and _stem(file) in stems]
    keep(unknown, captions, f"no format of {TEXT if kind == TEXT else 'images'}", notes)
    rivals: dict[Format, Rival] = {}
    for candidate in filter(None, by_format):
        has_rival = len(by_format) > 1 or bool(images)
        fit, has_paths = _inspect(by_format[candidate], candidate, has_rival, opener, notes)
        if fit:
            rivals[candidate] = fit, images if has_paths else []
    if images and (kind != CAPTIONS or captions or len(images) == len(data)):
        rivals[IMAGE] = images, captions
    if not rivals:
        raise _nothing(files, kind, setting, notes)
    kept, used = _winner(rivals, notes)
    keep(images, kept + used, "images that the data does not name", notes)
    check_left_out(data, kept + used, setting, notes)
    account.add(notes)
    return kept


def without_side_files(files: Sequence[File], kind: str, account: Account) -> list[File]:
    """Return the files without data set cards, indexes and copies, however large those are."""
    urls = {file.url for file in files}
    tars = {_stem(file) for file in files if file.has_suffix(".tar")} if kind != TEXT else set()
    loose = [file for file in files if not (file.named or file.has_suffix(*IMAGE_SUFFIXES))]
    formats = {file.url: format_of(file, TEXT) for file in loose}
    cards = {f.url for f in loose if formats[f.url] in (PLAIN, None) and _CARD.search(f.name)}
    others = {its_format for url, its_format in formats.items() if url not in cards}
    is_prose = kind == TEXT and others - {None} == {PLAIN}  # then a README further down is text
    tokens = [file for file in loose if formats[file.url] is TOKENS]
    is_tokenized = kind == TEXT and any(role_of(file, False) == TRAIN for file in tokens)

    def why(file: File) -> str | None:
        is_card = file.url in cards and not (is_prose and "/" in file.name)
        if is_card or _SIDE_FILE.search(file.name):
            return "describes the data"
        if not file.has_suffix(".tar") and _stem(file).removesuffix("_stats") in tars:
            return "describes the data"
        if kind != TEXT and is_of_other_task(file):
            return "annotations without captions"
        if file.has_suffix(*COMPRESSIONS) and _stem(file) in urls:
            return "lies unpacked beside it"
        if is_tokenized and formats[file.url] not in (TOKENS, None):
            return "text beside its token files"
        return None

    side = set()
    for file in loose:
        if reason := why(file):
            account.note("left_out", reason, file.name)
            side.add(file.url)
    return [file for file in files if file.url not in side]


def check_left_out(
    files: Sequence[File], kept: Sequence[File], setting: str, notes: Account
) -> None:
    """Raise SettingError where the other `files` have more bytes than those that are `kept`."""
    urls = {file.url for file in kept}
    left = [file for file in files if file.url not in urls]
    if not left:
        return
    kept_bytes = estimate_bytes(kept)
    # An archive that is not much larger is what the data was unpacked from.
    if estimate_bytes([file for file in left if file.has_suffix(*ARCHIVES)]) <= 1.5 * kept_bytes:
        left = [file for file in left if not file.has_suffix(*ARCHIVES)]
    left_bytes = estimate_bytes(left)
    if left_bytes > kept_bytes:
        why = "".join(f"; {line}" for line in notes.lines_of("left_out"))
        raise SettingError(
            f"{setting} would leave out more than it keeps: {left_bytes:,} bytes "
            f"({_largest(left)}) against {kept_bytes:,} ({_largest(kept)}){why}. Name the files "
            "that you mean, by a glob or a subfolder; unpack archives; give several formats as a "
            "mixture"
        )


def _inspect(
    files: list[File], candidate: Format, has_rival: bool, opener: Opener, notes: Account
) -> tuple[list[File], bool]:
    """Return the files whose rows have what the task reads, and whether these name image files.

    Among files whose names differ only in numbers, the largest is inspected first. If it fits, all
    of them are kept.
    """
    if candidate is PLAIN or (candidate is TAR and not has_rival):
        return files, False
    families = defaultdict(list)
    for file in files:
        folder, _, name = file.url.rpartition("/")
        families[folder, _NUMBER.sub("", name)].append(file)
    if len(families) == 1 and not has_rival:  # reading will say what is wrong
        return files, False
    most = INSPECTED["remote" if is_remote(files[0].url) else "local"]
    unfit = set()
    has_paths = False
    for family in spread(list(families.values()), most):
        reason, paths = first_rows(max(family, key=lambda file: file.size or 0), opener)
        has_paths |= paths
        if not reason:
            continue
        inspects_each_file = 1 < len(family) <= most
        for file in family:
            fault = first_rows(file, opener)[0] if inspects_each_file else reason
            if fault and file.named:
                raise SettingError(f"{file.name} cannot be trained on: {fault}")
            if fault:
                notes.note("left_out", fault, file.name)
                unfit.add(file.url)
    return [file for file in files if file.url not in unfit], has_paths


def first_rows(file: File, opener: Opener) -> tuple[str, bool]:
    """Inspect a file's first rows. Return why it is another kind of data ("" if it fits), and
    whether its rows name image files."""
    reason = ""
    with open_chunks(opener, file) as chunks:
        rows = () if chunks.is_checked else itertools.islice(chunks.read(0, Part()), INSPECTED_ROWS)
        for record in rows:
            loaded = attempt(record.load)
            if not isinstance(loaded, Unfit):
                return "", chunks.has_paths
            reason = str(loaded)
        return reason, chunks.has_paths and not reason


def _winner(rivals: Mapping[Format, Rival], notes: Account) -> Rival:
    """Choose the format with the most bytes, preferring formats that have training data.

    Return two lists. The first has that format's files, and any named or validation files that are
    kept from other formats. The second has further files that do not count as lost data: the
    images or captions that belong to the chosen files, and test sets.
    """
    if len(rivals) == 1:
        return next(iter(rivals.values()))
    roles = by_role([file for files, _ in rivals.values() for file in files], Account())
    held_out = set(roles.validation)
    tests = set(roles.test)
    has_training_data = {
        candidate: bool(set(rivals[candidate][0]) - held_out - tests) for candidate in rivals
    }
    best = max(
        rivals,
        key=lambda candidate: (
            has_training_data[candidate],
            sum(map(estimate_bytes, rivals[candidate])),
        ),
    )
    kept, used = rivals[best]
    for rival, (files, _) in rivals.items():
        if rival not in (best, IMAGE):
            # A validation set may have a format of its own.
            wanted = set() if has_training_data[rival] or held_out & set(kept) else held_out
            files = keep(files, [file for file in files if file not in tests], "a test set", notes)
            also_kept = [file for file in files if file.named or file in wanted]
            kept = kept + keep(files, also_kept, f"most of the data is {best.name}", notes)
    return kept, used + list(tests - set(kept))


def _nothing(files: Sequence[File], kind: str, setting: str, notes: Account) -> SettingError:
    """Return the error for a source in which no file holds this kind of data."""
    suffixes = [
        suffix
        for candidate in FORMATS
        if kind in candidate.kinds and candidate is not IMAGE
        for suffix in candidate.suffixes
    ]
    what, more = {
        TEXT: (TEXT, f"text and JSON also as {', '.join(COMPRESSIONS)}"),
        CAPTIONS: ("images with captions", "or images with a .txt beside each"),
    }.get(kind, ("images", "or a folder of images for each class"))
    return SettingError(
        f"{setting} has no {what}: it holds {_largest(files) or 'nothing'}; allowed are "
        f"{', '.join(suffixes)}, {more}"
        + "".join(f"; {line}" for line in notes.lines_of("left_out"))
    )


def _largest(files: Sequence[File]) -> str:
    names = [file.name for file in sorted(files, key=lambda file: -(file.size or 0))[:3]]
    return ", ".join([*names, "..."] if len(files) > 3 else names)


def _stem(file: File) -> str:
    return os.path.splitext(file.url)[0]
