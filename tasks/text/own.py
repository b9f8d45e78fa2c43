"""The user's own text as documents: at most `max_bytes` of it, and a part for validation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.files import File
from dd_lightning.tasks.data.own import OwnFiles
from dd_lightning.tasks.data.splits import role_of_folder
from dd_lightning.tasks.data.texts import CHUNK_BYTES, TextFormats

from .corpus import IDS, SEPARATOR, TOP, Document, by_digest, is_validation

FORMATS = TextFormats(passage_bytes=CHUNK_BYTES)  # a file of plain text is one document


def own_documents(
    own: OwnFiles, files: Sequence[File], max_bytes: int, account: Account
) -> list[Document]:
    """Read the documents, without duplicates. Beyond `max_bytes` those with the lowest hashes are
    kept, which gives a fixed random sample and bounds the memory."""
    kept: dict[bytes, Document] = {}
    held_bytes = 0  # in `kept`
    total_bytes = 0
    count = 0
    seen: set[bytes] = set()
    firsts: list[tuple[str, bytes]] = []  # the first documents, to name one that is not used
    for order, document in _read(own, files, account):
        if document.digest in seen:
            account.note("skipped", "duplicate", document.name)
            continue
        seen.add(document.digest)
        kept[order] = document
        if count < 1000:
            firsts.append((document.name, document.digest))
        held_bytes += len(document.text)
        total_bytes += len(document.text)
        count += 1
        if held_bytes > 2 * max_bytes:
            kept = _lowest(kept, max_bytes)
            held_bytes = max_bytes
            seen = {document.digest for document in kept.values()}
    used = list(_lowest(kept, max_bytes).values())
    if total_bytes > max_bytes and used:
        reason = (
            f"beyond task.data.max_bytes: {max_bytes / 1e6:.3g} of {total_bytes / 1e6:.3g} MB are "
            "used; raise it, or stream all of it with task=causal_lm"
        )
        whole = {document.digest for document in used}
        name = next((name for name, digest in firsts if digest not in whole), used[-1].name)
        account.note("cut", reason, name, count - len(used) + 1)
    return used


def split_own(
    own: OwnFiles, max_bytes: int, percent: int, least_bytes: int, account: Account
) -> tuple[list[Document], list[Document]]:
    """Return the training documents and the validation documents.

    Without validation files, `percent` of the documents are held out. If that gives less than
    `least_bytes` or more than half of the text, the end of each document is held out instead.

    Args:
        least_bytes: the least amount of text that validation needs.
    """
    documents = by_digest(own_documents(own, own.train, max_bytes, account))
    if own.validation:
        held_out = by_digest(own_documents(own, own.validation, max_bytes, account))
        taken = {document.digest for document in held_out}
        for document in documents:
            if document.digest in taken:
                account.note("skipped", "also in the validation set", document.name)
        account.held_out = "the files that are named for validation"
        return [document for document in documents if document.digest not in taken], held_out
    held_out = [document for document in documents if is_validation(document, percent)]
    if least_bytes <= _size(held_out) <= _size(documents) // 2:
        account.held_out = f"{len(held_out):,} of {len(documents):,} documents"
        train = [document for document in documents if not is_validation(document, percent)]
        return train, held_out
    account.held_out = f"the last {percent}% of each document"
    halves = [_cut(document, len(document.text) * (100 - percent) // 100) for document in documents]
    return [head for head, _ in halves if head.text], [end for _, end in halves if end.text]


def _read(
    own: OwnFiles, files: Sequence[File], account: Account
) -> Iterator[tuple[bytes, Document]]:
    """Yield (hash of the stored text, document). A document's group is its file's folder."""
    for file, name, text in own.read(files, own.formats, account):
        group = next(
            (folder for folder in file.name.split("/")[:-1] if not role_of_folder(folder)), TOP
        )
        if isinstance(text.content, np.ndarray):
            account.read["tokens"] += len(text.content)
            document = Document(name, text.content.astype(IDS).tobytes(), group, is_ids=True)
            yield document.digest, document
        else:
            account.read["documents"] += 1
            stored = Document(name, text.content.encode(), group)
            yield stored.digest, replace(stored, text=stored.text.replace(SEPARATOR, b"").strip())


def _lowest(documents: dict[bytes, Document], max_bytes: int) -> dict[bytes, Document]:
    """Keep the documents with the lowest keys, up to `max_bytes`. The last one is cut to fit."""
    kept = {}
    bytes_left = max_bytes
    for key in sorted(documents):
        head, _ = _cut(documents[key], bytes_left)
        if head.text:
            kept[key] = head
        bytes_left -= len(documents[key].text)
        if bytes_left <= 0:
            break
    return kept


def _cut(document: Document, size: int) -> tuple[Document, Document]:
    """Split a document after at most `size` bytes, never inside a token or a character."""
    text = document.text
    if document.is_ids:
        size -= size % IDS.itemsize
    else:
        while 0 < size < len(text) and text[size] & 0xC0 == 0x80:  # a continuation byte of UTF-8
            size -= 1
    return replace(document, text=text[:size]), replace(document, text=text[size:])


def _size(documents: Sequence[Document]) -> int:
    return sum(len(document.text) for document in documents)
