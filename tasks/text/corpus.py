"""Where the text comes from: documents of a source, with its licence and versions.

Sources: `docs`, the docstrings of installed packages (nothing is imported or downloaded); `sotu`,
State of the Union addresses from npm; `folder`, the user's own files (see `own.py`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import numpy as np

SOURCES = ("docs", "sotu", "folder", "shards")
SEPARATOR = b"\0"  # between documents; removed from their text
TOP = "top"  # group of a folder's files that lie in none of its folders
IDS = np.dtype("<u4")  # of a document that comes from a token file


@dataclass(frozen=True, slots=True)
class Document:
    """One text; `name` says where it is from, `group` (era, library, folder) what it belongs to.
    With `is_ids`, `text` holds token ids as `IDS`."""

    name: str
    text: bytes
    group: str = ""
    is_ids: bool = False

    @property
    def digest(self) -> bytes:
        """Hash of the text alone: sorts, deduplicates and splits documents."""
        return hashlib.sha256(self.text).digest()


def unique(documents: Iterable[Document], max_bytes: int) -> Iterator[Document]:
    """Documents without repeated or empty texts, until `max_bytes` of text are reached."""
    seen: set[bytes] = set()
    total = 0
    for document in documents:
        text = document.text.replace(SEPARATOR, b"").strip()
        document = replace(document, text=text)
        if not text or document.digest in seen:
            continue
        if total + len(text) > max_bytes:
            return
        seen.add(document.digest)
        total += len(text)
        yield document


def is_validation(document: Document, percent: int) -> bool:
    """Whether a document is held out: decided by its text, whatever else is in the corpus."""
    return int.from_bytes(document.digest[:8], "big") % 100 < percent


def by_digest(documents: Iterable[Document]) -> list[Document]:
    """A fixed shuffle that depends on the texts only."""
    return sorted(documents, key=lambda document: document.digest)
