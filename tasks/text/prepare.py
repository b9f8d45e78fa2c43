"""From documents to shards: split, cut into sequences of bytes, write once under a content key."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.settings.encodings import UTF8
from dd_lightning.tasks.data.cache import build_once
from dd_lightning.tasks.data.encodings import check_encoding
from dd_lightning.tasks.data.groups import Groups
from dd_lightning.tasks.data.loading import read_settings
from dd_lightning.tasks.data.origin import Origin
from dd_lightning.tasks.data.own import REVISION, OwnFiles
from dd_lightning.tasks.data.ready import ReadyShards, check_settings, warn_without_effect
from dd_lightning.tasks.data.shards import Manifest, write_manifest

from .corpus import IDS, SOURCES, Document, by_digest, is_validation, unique
from .docstrings import GROUPS, docs_documents, docs_origin
from .own import FORMATS, own_documents, split_own
from .sequences import Sequences
from .sotu import ERAS, sotu_documents, sotu_origin
from .tokenizer import (
    BYTES,
    FILE,
    AnyTokenizer,
    BytePairTokenizer,
    ByteTokenizer,
    HubTokenizer,
    NoTokenizer,
    check_vocabulary,
)
from .tokenizer import versions as tokenizer_versions

FORMAT = 2  # raise when the same settings would give other shards
# Of 233 addresses 5% would leave an era with a single one.
VALIDATION_PERCENT = {"docs": 5, "sotu": 10, "folder": 5}
VALIDATION_SHARDS = 2


@dataclass(frozen=True, slots=True)
class TextData:
    """Which text, how much of it, cut how.

    Args:
        source: "docs", "sotu", "folder" (`path`: files, a folder, a glob or a URL), or "shards":
            prepared before, at `path`, a folder or URL.
        sequence_length: target tokens of a sample; it has one more, the first input.
        max_bytes: text to use; of `sotu` and `folder` a fixed random part of the documents.
        num_shards: training shards, at least data slots x ranks; more where one would be large.
        tokenizer: "bytes"; "bpe": byte pairs, learned from the training text; "none", for token
            files; or one of Hugging Face: a name on its hub, a folder or a tokenizer.json.
        vocabulary: tokens; 256 of "bytes".
        cache_dir: where prepared folders are kept; relative to the current directory.
        encoding: the encoding of text files that have no byte order mark.
    """

    source: str = "docs"
    path: str = ""
    sequence_length: int = 128
    max_bytes: int = 2_500_000
    num_shards: int = 64
    tokenizer: str = "bytes"
    vocabulary: int = BYTES
    cache_dir: str = field(default_factory=lambda: os.environ.get("DD_DATA", "data"))
    encoding: str = UTF8

    def __post_init__(self) -> None:
        object.__setattr__(self, "encoding", check_encoding(self.encoding))
        if isinstance(self.max_bytes, float) and self.max_bytes.is_integer():  # typed as 1e9
            object.__setattr__(self, "max_bytes", int(self.max_bytes))
        least = {"sequence_length": 1, "max_bytes": 1, "num_shards": 1}
        check_settings(self, SOURCES, ("folder", "shards"), least)
        check_vocabulary(self.tokenizer, self.vocabulary)
        if self.ready() is not None:
            warn_without_effect(self, "max_bytes", "num_shards")

    @property
    def splits(self) -> tuple[str, ...]:
        """Ways to deal its samples to the learners."""
        return ("iid", "era" if self.source == "sotu" else "group", "dirichlet")

    def ready(self) -> ReadyShards | None:
        """The shards of `source=shards`."""
        return ReadyShards(self.path, self.cache_dir, "text") if self.source == "shards" else None

    def own(self) -> OwnFiles | None:
        """The files of `source=folder`, listed anew."""
        formats = replace(FORMATS, encoding=self.encoding)
        return OwnFiles(self.path, formats) if self.source == "folder" else None

    def origin(self) -> Origin:
        """The source as it is on this machine now."""
        if (own := self.own()) is not None:
            versions = {"sha256": own.digest(self.cache_dir, with_names=True)}
            return Origin("folder", "the user's own", "", versions)
        return docs_origin() if self.source == "docs" else sotu_origin()

    def documents(self) -> Iterable[Document]:
        """The texts used, each once."""
        if (own := self.own()) is not None:
            return own_documents(own, own.train, self.max_bytes, Account())
        found = docs_documents() if self.source == "docs" else sotu_documents()
        return unique(found, self.max_bytes)

    def group_names(self, documents: Sequence[Document]) -> tuple[str, ...]:
        """Groups in the order of their numbers, also those without a document among these; empty
        where there is but one."""
        if self.source == "folder":
            found = sorted({document.group for document in documents})
            return tuple(found) if len(found) > 1 else ()
        return GROUPS if self.source == "docs" else tuple(ERAS.values())

    def folder(self) -> Path:
        """Where this data set is, or will be: the name holds a hash of all that determines it."""
        if (ready := self.ready()) is not None:
            return ready.folder()
        key = {"format": FORMAT, **asdict(self), "versions": self.origin().versions}
        del key["cache_dir"], key["path"]  # a folder's content counts, not its place
        if self.tokenizer == "bytes":
            del key["tokenizer"], key["vocabulary"]  # nothing to choose
        else:
            key["versions"] |= tokenizer_versions(self.tokenizer)
        if self.encoding == UTF8:
            del key["encoding"]
        digest = hashlib.sha256(json.dumps(key, sort_keys=True).encode()).hexdigest()
        revision = REVISION if self.source == "folder" or self.tokenizer != "bytes" else ""
        return Path(self.cache_dir).absolute() / f"text-{self.source}-{digest[:16]}{revision}"

    def prepare(self) -> Path:
        """Make the shards where they do not exist yet; safe from many processes at once."""
        if (ready := self.ready()) is not None:
            alike = ("sequence_length", "tokenizer", "vocabulary")
            return ready.prepare({name: getattr(self, name) for name in alike})
        return build_once(self.folder(), partial(_build, self))


def _build(data: TextData, folder: Path) -> None:
    percent, account = VALIDATION_PERCENT[data.source], Account()
    if (own := data.own()) is not None:
        least = VALIDATION_SHARDS * (data.sequence_length + 1)
        train, held_out = split_own(own, data.max_bytes, percent, least, account)
        documents = train + held_out
    else:
        documents = by_digest(data.documents())
        held_out = [d for d in documents if is_validation(d, percent)]
        train = [d for d in documents if not is_validation(d, percent)]
    if not held_out or not train:
        raise SettingError(
            f"{len(documents)} documents of source {data.source} are too few to hold out "
            f"{percent}% of them for validation: add or split files, or raise max_bytes"
        )
    _check_ids(data, documents)
    names = data.group_names(documents)
    sequences = Sequences(data.sequence_length, _tokenizer(data, train, folder), names)
    written = {
        "train": sequences.write(folder, "train", train, data.num_shards),
        "validation": sequences.write(folder, "validation", held_out, VALIDATION_SHARDS),
    }
    groups = Groups(names, **{split: one.groups for split, one in written.items()})
    info = {
        "task": "text",
        **asdict(data.origin()),
        "sequence_length": data.sequence_length,
        "tokenizer": data.tokenizer,
        "vocabulary": data.vocabulary,
        "max_bytes": data.max_bytes,
        "documents": {"train": len(train), "validation": len(held_out)},
        "groups": list(names),
        **({} if own is None else {"account": account.to_dict()}),
    }
    shards = {split: one.shards for split, one in written.items()}
    files = groups.write(folder) if names else {}
    if (folder / FILE).exists():
        files[FILE] = hashlib.sha256((folder / FILE).read_bytes()).hexdigest()
    write_manifest(folder, Manifest(**shards, info=info, files=files))


def _tokenizer(data: TextData, train: Sequence[Document], folder: Path) -> AnyTokenizer:
    """The data's tokenizer; its file is kept in `folder`."""
    if data.tokenizer == "bytes":
        return ByteTokenizer()
    if data.tokenizer == "none":
        return NoTokenizer(data.vocabulary)
    found: BytePairTokenizer | HubTokenizer
    if data.tokenizer == "bpe":
        found = BytePairTokenizer.learn((document.text for document in train), data.vocabulary)
    else:
        found = HubTokenizer(data.tokenizer, data.vocabulary)
    found.save(folder)
    return found


def _check_ids(data: TextData, documents: Sequence[Document]) -> None:
    """Refuse token files that the model has too small a vocabulary for."""
    highest = [int(np.frombuffer(one.text, IDS).max()) for one in documents if one.is_ids]
    if highest and (max(highest) >= data.vocabulary or data.tokenizer == "bpe"):
        raise SettingError(
            f"{data.path} holds token ids up to {max(highest)}, and task.data.vocabulary is "
            f"{data.vocabulary}: set task.data.tokenizer=none (or the name of the one that made "
            f"them) and task.data.vocabulary={max(highest) + 1} or more"
        )


def read_data(settings: Mapping[str, Any]) -> TextData:
    """Of `task.data`, which is checked. Raises ValueError as the datamodule."""
    return read_settings(TextData, settings)
