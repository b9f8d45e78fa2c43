"""Readers of images with a caption or a class: webdataset tars, tables of paths, image files."""

from __future__ import annotations

import io
import json
import os
import re
import tarfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import numpy as np
import xxhash

from dd_lightning.errors import SettingError
from dd_lightning.records import Account

from .fetch import PIPE, FetchError, is_url, open_file
from .files import IMAGE_SUFFIXES, File, keep
from .records import (
    SPLIT,
    BadFile,
    BadSample,
    Chunks,
    Part,
    Record,
    check_split,
    damage_as,
    decode_text,
    wide_encoding,
)
from .splits import TRAIN
from .tables import table_rows

if TYPE_CHECKING:
    from PIL.Image import Image

TARS = (".tar", ".tgz", ".tar.gz", ".tar.bz2", ".tar.xz")
TABLES = (".csv", ".tsv", "metadata.jsonl")
NAMED_TABLES = (".txt", ".jsonl")  # where the user names the file
OTHER_FORMATS = (
    ".parquet",
    ".arrow",
    ".zip",
    ".json",
)  # that images come in, and that are not read
IMAGE_FIELDS = tuple(suffix[1:] for suffix in IMAGE_SUFFIXES)
IMAGE_COLUMNS = ("filepath", "file_name", "filename", "image", "image_path", "path", "file")
CAPTION_COLUMNS = ("caption", "title", "text", "txt")
MAX_MEMBER_BYTES = 2**28  # of one file in a tar
COUNTED_IMAGES = 10_000  # of a file; see `_Numbers`
_HALF_CHARACTER = re.compile("[\ud800-\udc7f\udd00-\udfff]")  # of JSON; the others are stray bytes
Fields = Mapping[str, bytes]  # of a sample in a tar, by what follows the first dot of their names


class Example(NamedTuple):
    """An image, not yet decoded, with its captions (one a line) or the number of its class."""

    encoded: bytes
    captions: tuple[str, ...] = ()
    label: int = -1
    repaired: tuple[str, ...] = ()
    image: Any = None  # by `decoded`


def decode_image(encoded: bytes) -> Image:
    """The image in RGB as a viewer shows it: upright, 16 bits scaled to 8, transparency on white.

    Raises:
        BadSample: it is none, is cut off, or has more pixels than Pillow allows.
    """
    from PIL import Image, ImageOps

    try:
        image: Any = Image.open(io.BytesIO(encoded))
        if Image.MAX_IMAGE_PIXELS and image.width * image.height > Image.MAX_IMAGE_PIXELS:
            raise Image.DecompressionBombError(f"{image.width} x {image.height} pixels")
        image.load()
        if "exif" in image.info:  # TIFF turns itself
            ImageOps.exif_transpose(image, in_place=True)
    except (Image.DecompressionBombError, Image.DecompressionBombWarning) as error:
        raise BadSample("too large an image", error) from None
    except Image.UnidentifiedImageError:
        raise BadSample("no image", f"it begins with {encoded[:16]!r}") from None
    except Exception as error:  # each of Pillow's decoders has errors of its own
        raise BadSample("damaged image", error) from None
    if image.mode.startswith("I") or image.mode == "F":  # `convert` would clip these
        values = np.asarray(image, dtype=np.float32)
        white = 65535.0 if image.mode != "F" else 1.0
        grey = np.nan_to_num(values * (255 / max(white, float(np.nanmax(values)))))
        image = Image.fromarray(grey.clip(0, 255).round().astype(np.uint8))
    elif image.has_transparency_data:
        white_page = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white_page, image.convert("RGBA"))
    return image if image.mode == "RGB" else image.convert("RGB")  # type: ignore[no-any-return]


def decoded(load: Callable[[], Example]) -> Example:
    """What a record's `load` gives, with its `image`. Raises BadSample."""
    example = load()
    return example._replace(image=decode_image(example.encoded))


def is_tar(file: File) -> bool:
    """By its name; the output of a command is one, and so is a named file of no other format."""
    is_other = is_table(file) or file.has_suffix(*IMAGE_SUFFIXES, *OTHER_FORMATS)
    return file.url.startswith(PIPE) or file.has_suffix(*TARS) or (file.named and not is_other)


def is_table(file: File) -> bool:
    """By its name."""
    return file.has_suffix(*TABLES) or (file.named and file.has_suffix(*NAMED_TABLES))


def class_of(file: File) -> str | None:
    """The folder of an image file's class: the first one, after `train/`, `val/` or the like. A
    `train/` that holds the images itself is a class, as in CIFAR-100."""
    folders = file.name.split("/")[:-1]
    if _split_of(file) is not None:  # an archive unpacks as `train/train/`
        return folders[2 if folders[0] == folders[1] and folders[2:] else 1]
    return folders[0] if folders and file.splits[:1] in ((), (None,), (TRAIN,)) else None


def _split_of(file: File) -> str | None:
    return file.splits[0] if len(file.splits) > 1 else None


def folder_classes(files: Sequence[File]) -> tuple[str, ...]:
    """The classes of image files, sorted as torchvision's ImageFolder numbers them."""
    names = {class_of(file) for file in files if file.has_suffix(*IMAGE_SUFFIXES)}
    return tuple(sorted(name for name in names if name is not None))


@dataclass(frozen=True)
class ImageFormats:
    """Chooses and opens the files of an image source; its records load as `Example`.

    Args:
        classes: the names of the classes, in the order of their numbers; None: images have
            captions, not classes.
        image_column: of a table; None: the first of `IMAGE_COLUMNS` that it has.
        caption_column: of a table, or a key of the `json` in a tar, instead of its `txt`.
        decodes: records load with their `image`.
    """

    classes: tuple[str, ...] | None = None
    image_column: str | None = None
    caption_column: str | None = None
    decodes: bool = False

    def select(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """The tars, else the tables, else the image files. Raises ValueError without any."""
        images = [file for file in files if file.has_suffix(*IMAGE_SUFFIXES)]
        if tars := [file for file in files if is_tar(file)]:
            return keep(files, tars, "no tar", account)
        if self.classes is None and images:
            kept = self._without_stray_tables(files, images)
            files = keep(files, kept, "a table without paths and captions", account)
        if self.classes is None and (tables := [f for f in files if is_table(f)]):
            keep(files, tables + images, "no table and no image", account)
            return tables
        if not images:
            raise SettingError(
                f"{setting} has no images: it holds "
                f"{', '.join(file.name for file in files[:3]) or 'nothing'}; allowed are tars of "
                "webdataset, a folder for each class, a .csv, .tsv or metadata.jsonl of paths and "
                "captions, or images with a .txt beside each"
            )
        if self.classes is None:
            keep(files, images + [f for f in files if f.has_suffix(".txt")], "no image", account)
            return images
        images = keep(files, images, "no image", account)
        if any(_split_of(file) == TRAIN for file in images):
            below = [file for file in images if _split_of(file) is not None]
            images = keep(images, below, "in no class of train/ or val/", account)
        if not (found := [file for file in images if class_of(file) is not None]):
            raise SettingError(
                f"{setting} has images, as {images[0].name}, but not in a folder for each class"
            )
        return keep(images, found, "in no folder of a class", account)

    def _without_stray_tables(self, files: Sequence[File], images: list[File]) -> Sequence[File]:
        """All of them where nothing else has captions: reading then says which column to name."""
        kept = [file for file in files if file.named or not self._is_stray(file)]
        texts = {file.url for file in files if file.has_suffix(".txt")}
        beside = (os.path.splitext(file.url)[0] + ".txt" in texts for file in images)
        wants_table = self.image_column or self.caption_column
        return kept if any(map(is_table, kept)) or (not wants_table and any(beside)) else files

    def _is_stray(self, file: File) -> bool:
        if is_table(file):
            try:
                with open_file(file.url) as stream, _rows(stream) as rows:
                    self._header(file, rows)
            except _NoColumn:
                return True
            except (BadFile, FileNotFoundError, PermissionError):
                pass  # its readers count it as damaged
        return False

    @contextmanager
    def __call__(self, file: File) -> Iterator[Chunks]:
        if is_tar(file) or is_table(file):
            read = self._tar if is_tar(file) else self._table
            with open_file(file.url, typed=file.named) as stream:
                yield Chunks(1, lambda chunk, part: read(file, stream, part))
        else:
            record = self._record(file.name, 0, 1.0, partial(self._from_file, file))
            yield Chunks(1, lambda chunk, part: iter([record] * part.owns()(0)))

    def _record(self, name: str, size: int, done: float, load: Callable[[], Example]) -> Record:
        return Record(name, size, done, partial(decoded, load) if self.decodes else load)

    @cached_property
    def _labels(self) -> dict[str | None, int]:
        return {name: number for number, name in enumerate(self.classes or ())}

    def _from_file(self, file: File) -> Example:
        if self.classes is None:
            caption = _read(os.path.splitext(file.url)[0] + ".txt", "no caption")
            return _captioned(_read(file.url, "no such image"), caption)
        if (label := self._labels.get(class_of(file))) is None:
            raise BadSample("of a class that training has not", class_of(file))
        return Example(_read(file.url, "no such image"), label=label)

    def _tar(self, file: File, stream: IO[bytes], part: Part) -> Iterator[Record]:
        owns, numbers = part.owns(), _Numbers()
        for key, fields in tar_samples(stream):
            image = next((fields[name] for name in IMAGE_FIELDS if name in fields), None)
            if owns(numbers.of(key.encode(errors="surrogateescape") if image is None else image)):
                size, done = sum(map(len, fields.values())), stream.tell() / (file.size or np.inf)
                load = partial(self._from_fields, image, fields)
                yield self._record(f"{key} in {file.name}", size, done, load)

    def _from_fields(self, image: bytes | None, fields: Fields) -> Example:
        if image is None:
            raise BadSample("no image", f"it holds {sorted(fields)}; allowed: {IMAGE_FIELDS}")
        if self.classes is None:
            key = self.caption_column
            caption = fields.get("txt") if key is None else _from_json(fields, key)
            if caption is None:
                where = "txt" if key is None else f"{key!r} of json"
                raise BadSample("no caption", f"it holds {sorted(fields)}; needed: {where}")
            return _captioned(image, caption)
        label = (fields.get("cls") or _from_json(fields, "label") or b"").strip()
        if not label.isdigit():
            raise BadSample("no class", f"it holds {sorted(fields)}; needed: a number in cls")
        if int(label) >= len(self.classes):
            raise SettingError(
                f"task.data.classes is {len(self.classes)}, but there are images of class "
                f"{int(label)}: set task.data.classes={int(label) + 1} or more"
            )
        return Example(image, label=int(label))

    def _table(self, file: File, stream: IO[bytes], part: Part) -> Iterator[Record]:
        """Rows of a path and a caption; paths are relative to the table, else to this process."""
        with _rows(stream) as rows:
            columns, image, caption = self._header(file, rows)
            split = columns.index(SPLIT) if SPLIT in columns else None
            read = partial(_from_row, file, len(columns), image, caption, split)
            owns, numbers = part.owns(), _Numbers()
            for line, row in enumerate(rows, 2):
                if not any(str(cell).strip() for cell in row):  # Excel writes such rows as `;;`
                    continue
                path = row[image] if image < len(row) else ""
                if owns(numbers.of(ascii(path).encode())):
                    load = partial(read, row)
                    done = stream.tell() / (file.size or np.inf)
                    yield self._record(f"{path} ({file.name} row {line})", 0, done, load)

    def _header(self, file: File, rows: Iterator[list[Any]]) -> tuple[list[str], int, int]:
        """The columns, and which have the path and the caption. Raises ValueError without these."""
        columns = [name.strip().lower() for name in next(rows, [])]
        image = _column(file, columns, "image_column", self.image_column, IMAGE_COLUMNS)
        caption = _column(file, columns, "caption_column", self.caption_column, CAPTION_COLUMNS)
        return columns, image, caption


@contextmanager
def _rows(stream: IO[bytes]) -> Iterator[Iterator[list[Any]]]:
    head = stream.peek(256)[:256]  # type: ignore[attr-defined]
    encoding = wide_encoding(head) or "utf-8-sig"
    errors = "surrogateescape" if encoding == "utf-8-sig" else "replace"
    text = io.TextIOWrapper(stream, encoding, errors, newline="")
    try:
        yield table_rows(text)
    finally:
        if not stream.closed:
            text.detach()  # the stream is its opener's to close


class _Numbers:
    """Numbers the images of a file for `Part.owns`. An image that comes again gets its number
    again, so all its captions go to one reader and to one side of a split. The first ones are
    counted, which deals few evenly; the others have their hash, which takes no memory."""

    def __init__(self) -> None:
        self._counted: dict[int, int] = {}

    def of(self, image: bytes) -> int:
        key = xxhash.xxh3_64_intdigest(image)
        if len(self._counted) < COUNTED_IMAGES:
            return self._counted.setdefault(key, len(self._counted))
        return self._counted.get(key, key >> 32)


class _Header(tarfile.TarInfo):
    """Notes the end mark: tarfile takes a tar that is cut off in a header for a whole one."""

    @classmethod
    def fromtarfile(cls, tar: Any) -> Any:
        try:
            return super().fromtarfile(tar)
        except tarfile.EOFHeaderError:  # type: ignore[attr-defined]
            tar.has_end_mark = True
            raise


def tar_samples(stream: IO[bytes]) -> Iterator[tuple[str, Fields]]:
    """Key and fields of each sample of a webdataset tar: the files in a row that share their name
    up to its first dot.

    Raises:
        BadFile: it is no tar, or it is cut off; after the samples before the damage.
    """
    key, fields = "", dict[str, bytes]()
    damage = None
    try:
        for name, content in _members(stream):
            folder, slash, base = name.rpartition("/")
            stem, _, field = base.partition(".")
            if fields and (folder + slash + stem != key or field.lower() in fields):
                yield key, fields
                fields = {}
            key, fields[field.lower()] = folder + slash + stem, content
    except BadFile as error:
        damage = error
    if fields:
        yield key, fields
    if damage is not None:
        raise damage


def _members(stream: IO[bytes]) -> Iterator[tuple[str, bytes]]:
    with damage_as("no tar", tarfile.TarError):
        tar: Any = tarfile.open(fileobj=stream, mode="r|*", tarinfo=_Header)  # noqa: SIM115
    with tar, damage_as("tar is cut off", tarfile.TarError, EOFError, zlib.error):
        while (member := tar.next()) is not None:
            tar.members.clear()  # it would keep every header
            if member.size > MAX_MEMBER_BYTES:
                raise BadFile("too large a file in a tar", f"{member.name}: {member.size:,} bytes")
            if member.isreg() and not re.search(r"(^|/)(\.[^/]*|__[^/]*__)$", member.name):
                yield member.name, tar.extractfile(member).read()
    if not getattr(tar, "has_end_mark", False):
        raise BadFile("tar is cut off", "it has no end mark")


def _from_json(fields: Fields, key: str) -> bytes | None:
    try:
        value = json.loads(fields.get("json", b"{}")).get(key)
    except (ValueError, AttributeError) as error:
        raise BadSample("no JSON object", error) from None
    values = value if isinstance(value, list) else [value]
    return None if value is None else "\n".join(map(str, values)).encode(errors="replace")


def _captioned(image: bytes, caption: bytes) -> Example:
    if encoding := wide_encoding(caption[:256]):
        caption = caption.decode(encoding, "replace").encode()
    text, repaired = decode_text(caption)
    lines = tuple(" ".join(words) for line in text.split("\n") if (words := line.split()))
    if not lines:
        raise BadSample("empty caption")
    return Example(image, lines, repaired=repaired)


def _read(url: str, missing: str) -> bytes:
    try:
        with open_file(url) as stream:
            return stream.read()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        raise BadSample(missing, url) from None
    except PermissionError as error:
        raise BadSample("file cannot be opened", error) from None
    except FetchError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            raise BadSample(missing, error) from None
        raise


class _NoColumn(SettingError):
    """A table has no column of paths, or none of captions."""


def _column(
    file: File, columns: list[str], setting: str, given: str | None, usual: tuple[str, ...]
) -> int:
    for name in usual if given is None else (given.lower(),):
        if name in columns:
            return columns.index(name)
    raise _NoColumn(
        f"{file.name} has the columns {columns} in its first line, not "
        f"{given or ' or '.join(usual)}: name the right one as task.data.{setting}"
    )


def _from_row(
    file: File, columns: int, image: int, caption: int, split: int | None, row: list[Any]
) -> Example:
    if len(row) != columns:
        raise BadSample("not as many cells as columns", f"{len(row)}, not {columns}")
    check_split(file, None if split is None else row[split])
    captions = row[caption] if isinstance(row[caption], list) else [row[caption]]
    if not all(isinstance(cell, str) for cell in (row[image], *captions)):
        raise BadSample("no string", "a row needs one path, and a caption or a list of them")
    path, folder = row[image].strip(), file.url.partition("?")[0].rpartition("/")[0]
    if is_url(path) or path.startswith(PIPE) or "\0" in path:  # a table is data: it asks nobody
        raise BadSample("an address, no path", "download the images first, as with img2dataset")
    beside = f"{folder}/{path}"
    if "\\" in path and not os.path.exists(beside):  # as Windows writes it
        beside = f"{folder}/" + path.replace("\\", "/")
    if is_url(folder) or (not os.path.isabs(path) and os.path.exists(beside)):
        path = beside
    lines = (" ".join(_HALF_CHARACTER.sub("?", one).split()) for one in captions)
    text = "\n".join(lines).encode(errors="surrogateescape")
    return _captioned(_read(path, "no such image"), text)
