"""The choice of files under `order=sequential` and in the small tasks, by a precedence of suffixes.

Positions in checkpoints and prepared shards depend on its result, so it must not change.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Sequence

from dd_lightning.records.data_account import Account
from dd_lightning.settings.encodings import UTF8
from dd_lightning.tasks.data.fetch import is_remote
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
    keep,
    role_of,
)
from dd_lightning.tasks.data.records import (
    Opener,
)
from dd_lightning.tasks.data.splits import TRAIN

from .choice import check_left_out, first_rows, without_side_files
from .reading import (
    COMPRESSIONS,
    opened,
    unpacked,
)
from .table import CAPTIONS, JSON, PARQUET, PLAIN, TAR, TEXT, TOKENS, format_of

_CARD = re.compile(r"(^|/)(readme|licen[sc]e|changelog)[^/]*$", re.IGNORECASE)


def text_by_suffix(files: Sequence[File], field: str, setting: str, notes: Account) -> list[File]:
    """Choose token files that are named for training, or else all text, or else all token files.

    Raises:
        SettingError: only files such as a README would be chosen, and larger files left out.
    """
    formats = {file: format_of(file, TEXT) for file in files if not file.has_suffix(".ds")}
    usable = [
        file for file, its_format in formats.items() if its_format in (PLAIN, JSON, PARQUET, TOKENS)
    ]
    usable = [file for file in usable if not _is_metadata(file, field)]
    kept = keep(files, usable, "no format of text", notes)
    packed = {file.url + suffix for file in kept for suffix in COMPRESSIONS}
    without_copies = [file for file in kept if file.named or file.url not in packed]
    kept = keep(kept, without_copies, "lies unpacked beside it", notes)
    cards = {
        file
        for file in kept
        if formats[file] is PLAIN and not file.named and _CARD.search(file.name)
    }
    if any(formats[file] is not PLAIN for file in kept):
        kept = keep(kept, [file for file in kept if file not in cards], "describes the data", notes)
    tokens = [file for file in kept if formats[file] is TOKENS]
    if any(role_of(file, beside_train=False) == TRAIN for file in tokens):
        return keep(kept, tokens, "text beside its token files", notes)
    if texts := [file for file in kept if file.named or formats[file] is not TOKENS]:
        kept = keep(kept, texts, "binary file beside text", notes)
    if kept:
        data = without_side_files(files, TEXT, Account())
        if set(kept).isdisjoint(data):
            check_left_out(data, kept, setting, notes)
    return kept


def images_by_suffix(
    files: Sequence[File], kind: str, opener: Opener, notes: Account
) -> list[File]:
    """Choose the tars, or else the tables of captions, or else the image files."""
    images = [file for file in files if file.has_suffix(*IMAGE_SUFFIXES)]
    tars = [file for file in files if format_of(file, kind) is TAR]
    if tars and not (images and all(first_rows(file, opener)[0] for file in tars[:3])):
        return keep(files, tars, "no tar", notes)
    if kind != CAPTIONS:
        return keep(files, images, "no image", notes)
    tables = [
        file
        for file in files
        if (file.named and file.has_suffix(".csv", ".tsv", ".txt", ".jsonl"))
        or (file.has_suffix(".csv", ".tsv", "metadata.jsonl") and not first_rows(file, opener)[0])
    ]
    stems = {os.path.splitext(file.url)[0] for file in images}
    caption_files = [
        file for file in files if file.has_suffix(".txt") and file.url[:-4] in stems and not tables
    ]
    keep(files, tables + images + caption_files, "no table of captions and no image", notes)
    return tables or (images if caption_files else [])


def _is_metadata(file: File, field: str) -> bool:
    """Return whether the file is JSON with settings or statistics, which often lies beside data."""
    if file.named or not file.has_suffix(".json"):
        return False
    if not (is_remote(file.url) or os.path.isfile(file.url)):
        return True
    with opened(file) as stream:
        head = next(unpacked(file, stream, UTF8), b"")
    is_array = head.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"[")
    begins_a_row = is_array or head.partition(b"\n")[0].strip() not in (b"{", b"")
    return not (begins_a_row and f'"{field}"'.encode() in head)
