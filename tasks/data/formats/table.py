"""The table of formats. To add one, write a module that opens it as `Chunks`, and list it here."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from dd_lightning.tasks.data.fetch import PIPE
from dd_lightning.tasks.data.files import (
    IMAGE_SUFFIXES,
    File,
)
from dd_lightning.tasks.data.records import (
    Chunks,
    Part,
    Record,
)

from .arrow import open_arrow
from .csv_rows import open_csv
from .json_rows import open_json
from .parquet import open_parquet
from .plain import open_plain
from .reading import (
    COMPRESSIONS,
    Reading,
)
from .tar import PACKED_TARS, open_tar
from .tokens import open_tokens

TEXT = "text"
CAPTIONS = "captions"
CLASSES = "classes"


@dataclass(frozen=True, slots=True, eq=False)
class Format:
    """A kind of file.

    Args:
        kinds: the kinds of data that are read from it.
        may_be_compressed: one of `COMPRESSIONS` may follow its suffix.
    """

    name: str
    suffixes: tuple[str, ...]
    kinds: tuple[str, ...]
    open: Callable[[File, Reading], AbstractContextManager[Chunks]]
    may_be_compressed: bool = False


@contextmanager
def _open_image(file: File, reading: Reading) -> Iterator[Chunks]:
    record = Record(file.name, 0, 1.0, file, reading.decode)

    def read(chunk: int, part: Part, offset: int = 0) -> Iterator[Record]:
        owns = part.owns()
        return iter([record] if owns(0) else [])

    yield Chunks(1, read, is_checked=True)


PLAIN = Format("plain text", (".txt", ".md", ".text", ".raw"), (TEXT,), open_plain, True)
JSON = Format("JSON", (".jsonl", ".json", ".ndjson"), (TEXT, CAPTIONS), open_json, True)
PARQUET = Format("Parquet", (".parquet",), (TEXT, CAPTIONS, CLASSES), open_parquet)
ARROW = Format("Arrow", (".arrow",), (TEXT, CAPTIONS, CLASSES), open_arrow)
CSV = Format("CSV", (".csv", ".tsv"), (TEXT, CAPTIONS), open_csv)
TOKENS = Format("token ids", (".bin", ".npy", ".ds"), (TEXT,), open_tokens)
TAR = Format("webdataset", (".tar", *PACKED_TARS), (CAPTIONS, CLASSES), open_tar)
IMAGE = Format("image files", IMAGE_SUFFIXES, (CAPTIONS, CLASSES), _open_image)
FORMATS = (PLAIN, JSON, PARQUET, ARROW, CSV, TOKENS, TAR, IMAGE)
_BY_SUFFIX = {
    suffix + packed: candidate
    for candidate in FORMATS
    for suffix in candidate.suffixes
    for packed in ("", *(COMPRESSIONS if candidate.may_be_compressed else ()))
}
_TABLES_AS_TEXT = ("captions.txt", ".token.txt", ".token")  # Flickr8k and 30k


def format_of(file: File, kind: str) -> Format | None:
    """Return the format that a file's name says, if that kind of data is read from it.

    A file of no known suffix that the user has named is plain text, or a tar of images.
    """
    stem, dot, suffix = file.name.lower().rpartition(".")
    by_name = _BY_SUFFIX.get(dot + suffix) or _BY_SUFFIX.get(f"{stem[stem.rfind('.') :]}.{suffix}")
    if kind == TEXT:
        if by_name is None and file.named and not (dot and suffix.isalpha()):
            return PLAIN
    elif file.url.startswith(PIPE):
        return TAR
    elif file.has_suffix(*_TABLES_AS_TEXT) or (file.named and suffix == "txt"):
        by_name = None if ".lemma." in file.name else CSV
    elif file.named and by_name in (None, PLAIN, TOKENS) and suffix != "zip":
        return TAR
    return by_name if by_name is not None and kind in by_name.kinds else None
