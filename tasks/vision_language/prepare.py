"""From named pictures to shards: split, written once under a content key."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.settings.encodings import UTF8
from dd_lightning.tasks.data.cache import build_once
from dd_lightning.tasks.data.encodings import check_encoding
from dd_lightning.tasks.data.images import ImageFormats
from dd_lightning.tasks.data.loading import read_settings
from dd_lightning.tasks.data.origin import Origin
from dd_lightning.tasks.data.own import REVISION, OwnFiles
from dd_lightning.tasks.data.ready import ReadyShards, check_settings, warn_without_effect
from dd_lightning.tasks.data.shards import Manifest, read_manifest, write_manifest, write_shards
from dd_lightning.tasks.vision.extra import require
from dd_lightning.tasks.vision.own import own_origin, own_pictures, split_own
from dd_lightning.tasks.vision.pictures import is_validation
from dd_lightning.tasks.vision.prepare import check_padding

from .names import BYTES, Tokenizer
from .sources import NamedPicture, openmoji_named, openmoji_origin

SOURCES = ("openmoji", "webdataset", "shards")
FORMAT = 1  # raise when the same settings would give other shards
VALIDATION_PERCENT = 15
VALIDATION_SHARDS = 2


@dataclass(frozen=True, slots=True)
class VisionLanguageData:
    """Which pictures, how large, and how their names become ids.

    Args:
        source: "openmoji", "webdataset" (tars of png or jpg, and txt; or a table of paths and
            captions), which `path` names, or "shards": prepared before, at `path`, a folder or URL.
        size: pixels of a side.
        vocabulary: ids: 256 bytes, the others are the training names' most frequent words.
        text_length: ids of a name at most, its end included; longer names are cut off.
        num_shards: training shards, at least data slots x ranks; more where one would be large.
        cache_dir: where prepared folders are kept; relative to the current directory.
        encoding: the encoding of text files that have no byte order mark.
    """

    source: str = "openmoji"
    path: str = ""
    size: int = 32
    vocabulary: int = 512
    text_length: int = 32
    num_shards: int = 64
    cache_dir: str = field(default_factory=lambda: os.environ.get("DD_DATA", "data"))
    encoding: str = UTF8

    def __post_init__(self) -> None:
        object.__setattr__(self, "encoding", check_encoding(self.encoding))
        least = {"size": 4, "vocabulary": BYTES, "text_length": 2, "num_shards": 1}
        check_settings(self, SOURCES, ("webdataset", "shards"), least)
        require("torchvision", "task.data")
        if self.ready() is not None:
            warn_without_effect(self, "num_shards")

    @property
    def formats(self) -> ImageFormats:
        """The reader of the user's own files."""
        return ImageFormats(encoding=self.encoding)

    def ready(self) -> ReadyShards | None:
        """The shards of `source=shards`."""
        if self.source != "shards":
            return None
        return ReadyShards(self.path, self.cache_dir, "vision_language")

    def own(self) -> OwnFiles | None:
        """The files of `source=webdataset`, listed anew."""
        return OwnFiles(self.path, self.formats) if self.source == "webdataset" else None

    def origin(self) -> Origin:
        """The source as it is on this machine now."""
        if (own := self.own()) is None:
            return openmoji_origin()
        return own_origin(self.source, own, self.formats, self.cache_dir)

    def pictures(self) -> Iterable[NamedPicture]:
        """All of the source's, scaled."""
        if (own := self.own()) is None:
            return openmoji_named(self.size)
        found = own_pictures(own, own.train + own.validation, self.formats, self.size, Account())
        return (NamedPicture(one, caption) for _, one, caption in found)

    def folder(self) -> Path:
        """Where this data set is, or will be: the name holds a hash of all that determines it."""
        if (ready := self.ready()) is not None:
            return ready.folder()
        key = {"format": FORMAT, **asdict(self), "versions": self.origin().versions}
        del key["cache_dir"], key["path"]  # its content counts, not its place
        del key["text_length"]  # of the ids, which are made at reading
        if self.encoding == UTF8:
            del key["encoding"]
        digest = hashlib.sha256(json.dumps(key, sort_keys=True).encode()).hexdigest()
        name = f"vision-language-{self.source}-{digest[:16]}"
        return Path(self.cache_dir).absolute() / (name + REVISION if self.path else name)

    def prepare(self) -> Path:
        """Make the shards where they do not exist yet; safe from many processes at once.

        Raises:
            ValueError: the source has too few pictures, or a package is missing.
        """
        if (ready := self.ready()) is not None:
            return self._checked(ready.prepare({"size": self.size}))
        return build_once(self.folder(), partial(_build, self))

    def _checked(self, folder: Path) -> Path:
        needed = BYTES + len(read_manifest(folder).info["words"])
        if self.vocabulary < needed:
            raise SettingError(
                f"task.data.vocabulary is {self.vocabulary}, but the shards at {self.path} were "
                f"prepared with more: set task.data.vocabulary={needed}"
            )
        return folder


def unique(pictures: Iterable[NamedPicture]) -> list[NamedPicture]:
    """Each picture once (of equal ones the first), in an order fixed by the pixels alone."""
    first: dict[bytes, NamedPicture] = {}
    for one in pictures:
        first.setdefault(one.picture.digest, one)
    return [first[digest] for digest in sorted(first)]


def read_data(settings: Mapping[str, Any]) -> VisionLanguageData:
    """Of `task.data`, which is checked. Raises ValueError as the datamodule."""
    data = read_settings(VisionLanguageData, settings)
    check_padding(settings.get("crop_padding", 0), data.size)
    return data


def _build(data: VisionLanguageData, folder: Path) -> None:
    account = Account()
    if (own := data.own()) is not None:
        sides = split_own(own, data.formats, data.size, VALIDATION_PERCENT, account)
        train, held_out = ([NamedPicture(*sample) for sample in side] for side in sides)
        pictures = train + held_out
    else:
        pictures = unique(data.pictures())
        held_out = [one for one in pictures if is_validation(one.picture, VALIDATION_PERCENT)]
        train = [one for one in pictures if not is_validation(one.picture, VALIDATION_PERCENT)]
    if len(train) < data.num_shards or len(held_out) < VALIDATION_SHARDS:
        raise SettingError(
            f"{len(pictures)} different images are too few: {VALIDATION_PERCENT}% of them are "
            f"held out, in {VALIDATION_SHARDS} shards, and the others must fill "
            f"task.data.num_shards={data.num_shards}: lower that or add images"
        )
    shards = {
        "train": write_shards(folder, "train", _records(train), data.num_shards),
        "validation": write_shards(folder, "validation", _records(held_out), VALIDATION_SHARDS),
    }
    import PIL

    tokenizer = Tokenizer.learn((one.name for one in train), data.vocabulary)
    lengths = Counter(len(tokenizer.encode(one.name, sys.maxsize)) for one in pictures)
    info = {
        "task": "vision_language",
        **asdict(data.origin()),
        "size": data.size,
        "words": list(tokenizer.words),
        "names_by_length": {str(length): lengths[length] for length in sorted(lengths)},
        "encoded_by": {"pillow": PIL.__version__},
        "pictures": {"train": len(train), "validation": len(held_out)},
        **({} if own is None else {"account": account.to_dict()}),
    }
    write_manifest(folder, Manifest(**shards, info=info))


def _records(pictures: list[NamedPicture]) -> list[dict[str, object]]:
    return [{"png": one.picture.png, "txt": one.name} for one in pictures]
