"""Decodes rows of data into images with captions, a class or a conversation."""

from __future__ import annotations

import html
import io
import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.settings.encodings import UTF8

from .conversations import (
    BESIDE_TURNS,
    TURN_COLUMNS,
    Messages,
    check_question,
    conversation_columns,
    image_parts,
    is_turns,
    read_messages,
    spellings,
    text_of,
    with_images,
)
from .encodings import decode_text
from .files import IMAGE_SUFFIXES, File, keep
from .formats.by_suffix import images_by_suffix
from .formats.choice import choose
from .formats.json_rows import parse_row
from .formats.reading import Reading, Row
from .formats.table import CAPTIONS, CLASSES, IMAGE, TAR, format_of
from .formats.tar import IMAGE_FIELDS, Fields, images_of
from .image_paths import ImageFinder, read_file
from .records import (
    SPLIT,
    BadSample,
    Chunks,
    Unfit,
    UnfitFile,
    check_split,
    open_chunks,
)
from .splits import TRAIN

if TYPE_CHECKING:
    from PIL.Image import Image

IMAGE_COLUMNS = (
    *("filepath", "file_name", "filename", "image", "image_path", "path", "file"),
    *("images", "img", "jpg", "png", "webp", "file_names", "image_name"),
)
# In Parquet and Arrow files, these columns are preferred.
STORED_IMAGE_COLUMNS = ("image", "images", "img", "jpg", "png", "webp")
CAPTION_COLUMNS = ("caption", "title", "text", "txt", "captions", "sentences", "comment")
LABEL_COLUMNS = ("label", "labels", "fine_label", "cls", "class")
_HALF_CHARACTER = re.compile("[\ud800-\udfff]")  # which JSON can hold


class Example(NamedTuple):
    """An image, not yet decoded, with its captions or the number of its class; or a conversation.

    Args:
        messages: the conversation. `encoded` is then its first image, or empty, and `captions` are
            its answers.
        more: the conversation's images after the first.
    """

    encoded: bytes
    captions: tuple[str, ...] = ()
    label: int = -1
    repaired: tuple[str, ...] = ()
    image: Any = None  # by `ImageFormats.decodes`
    messages: Messages | None = None
    more: tuple[bytes, ...] = ()

    @property
    def images(self) -> tuple[bytes, ...]:
        """All encoded images of the example."""
        has_none = self.messages is not None and not image_parts(self.messages)
        return () if has_none else (self.encoded, *self.more)


def decode_image(encoded: bytes) -> Image:
    """Decode an image to RGB as a viewer would: upright, in 8 bits, with transparency on white.

    Raises:
        BadSample: it is no image, is cut off, or has more pixels than Pillow allows.
    """
    return load_image(open_image(encoded))


@contextmanager
def _as_bad_sample(encoded: bytes = b"") -> Iterator[None]:
    from PIL import Image

    try:
        yield
    except (Image.DecompressionBombError, Image.DecompressionBombWarning) as error:
        raise BadSample("too large an image", error) from None
    except Image.UnidentifiedImageError:
        raise BadSample("no image", f"it begins with {encoded[:16]!r}") from None
    except Exception as error:  # each of Pillow's decoders has errors of its own
        raise BadSample("damaged image", error) from None


def open_image(encoded: bytes) -> Any:
    """Read only an image's header: the first half of `decode_image`."""
    from PIL import Image

    with _as_bad_sample(encoded):
        image = Image.open(io.BytesIO(encoded))
        if Image.MAX_IMAGE_PIXELS and image.width * image.height > Image.MAX_IMAGE_PIXELS:
            raise Image.DecompressionBombError(f"{image.width} x {image.height} pixels")
    return image


def load_image(image: Any) -> Image:
    """Decode what `open_image` has returned: the second half of `decode_image`."""
    from PIL import Image, ImageOps

    with _as_bad_sample():
        image.load()
    with suppress(Exception):  # broken EXIF, whatever it raises, leaves the pixels good
        ImageOps.exif_transpose(image, in_place=True)
    if image.mode.startswith("I") or image.mode == "F":  # `convert` would clip these
        values = np.asarray(image, dtype=np.float32)
        white = 65535.0 if image.mode != "F" else 1.0
        if (image.format, image.mode) == ("TIFF", "I"):  # no picture uses the range of 32 bits
            white = 255.0
        grey = np.nan_to_num(values * (255 / max(white, float(np.nanmax(values)))))
        image = Image.fromarray(grey.clip(0, 255).round().astype(np.uint8))
    elif image.has_transparency_data:
        white_page = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white_page, image.convert("RGBA"))
    return image if image.mode == "RGB" else image.convert("RGB")  # type: ignore[no-any-return]


def is_tar(file: File) -> bool:
    """Return whether the file is read as a tar of samples."""
    return format_of(file, CAPTIONS) is TAR


def class_of(file: File) -> str | None:
    """Return an image file's class: its first folder, not counting `train/`, `val/` or the like.

    A `train/` that holds the images itself is a class, as in CIFAR-100.
    """
    folders = file.name.split("/")[:-1]
    if _split_of(file) is not None:
        is_doubled = folders[0] == folders[1] and len(folders) > 2  # unpacked as `train/train/`
        return folders[2 if is_doubled else 1]
    is_held_out = bool(file.splits) and file.splits[0] not in (None, TRAIN)
    return folders[0] if folders and not is_held_out else None


def _split_of(file: File) -> str | None:
    return file.splits[0] if len(file.splits) > 1 else None


def folder_classes(files: Sequence[File]) -> tuple[str, ...]:
    """Return the classes of image files, sorted as torchvision's ImageFolder numbers them."""
    names = {class_of(file) for file in files if file.has_suffix(*IMAGE_SUFFIXES)}
    return tuple(sorted(name for name in names if name is not None))


@dataclass(frozen=True)
class ImageFormats:
    """Chooses and opens the files of an image source; its records load as `Example`.

    Args:
        classes: the names of the classes, in the order of their numbers; empty where they are not
            known yet. None: images have captions or conversations, not classes.
        image_column: the column of the images. None takes the first of `IMAGE_COLUMNS` in a row.
        caption_column: the column of the captions, the conversation or the class. In a tar it is a
            key of the sample's `json`, which is then read instead of its `txt`.
        decodes: whether loading a record also decodes its image into `Example.image`.
        image_folder: see `ImageFinder`.
        encoding: of text without a byte order mark, as `check_encoding` names it.
    """

    classes: tuple[str, ...] | None = None
    image_column: str | None = None
    caption_column: str | None = None
    decodes: bool = False
    image_folder: str | None = None
    encoding: str = UTF8

    def select(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Return the files that hold the images or name them; see `choose`."""
        return self._in_classes(choose(files, self._kind, self, setting, account), setting, account)

    def select_by_suffix(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Select files by their suffixes, or with `select` if that finds none."""
        notes = Account()
        if not (selected := images_by_suffix(files, self._kind, self, notes)):
            return self.select(files, setting, account)
        account.add(notes)
        return self._in_classes(selected, setting, account)

    def __call__(self, file: File) -> AbstractContextManager[Chunks]:
        file_format = format_of(file, self._kind) or TAR
        decoders: dict[Any, Callable[[Any], Example]]
        decoders = {TAR: self._from_fields, IMAGE: self._from_file}
        decode = decoders.get(file_format) or partial(
            self._from_row, file, ImageFinder(file, self.image_folder)
        )
        decode = partial(_decoded, decode) if self.decodes else decode
        reading = Reading(decode, self._columns, self._image_path, encoding=self.encoding)
        return file_format.open(file, reading)

    def stored_classes(self, file: File) -> tuple[str, ...]:
        """Return the names that a file of `datasets` gives to its labels, if any."""
        if format_of(file, self._kind) in (TAR, IMAGE):
            return ()
        with open_chunks(self, file) as chunks:
            stored = chunks.classes or {}
            return tuple(stored.get(_column(stored, self.caption_column, LABEL_COLUMNS) or "", ()))

    @property
    def _kind(self) -> str:
        return CAPTIONS if self.classes is None else CLASSES

    def _in_classes(self, images: list[File], setting: str, account: Account) -> list[File]:
        """If images need a class, keep only those that lie in a class's folder."""
        if self.classes is None or format_of(images[0], CLASSES) is not IMAGE:
            return images
        if any(_split_of(file) == TRAIN for file in images):
            below = [file for file in images if _split_of(file) is not None]
            images = keep(images, below, "in no class of train/ or val/", account)
        if not (in_class_folders := [file for file in images if class_of(file) is not None]):
            raise SettingError(
                f"{setting} has images, as {images[0].name}, but not in a folder for each class"
            )
        return keep(images, in_class_folders, "in no folder of a class", account)

    @cached_property
    def _labels(self) -> dict[str | None, int]:
        return {name: number for number, name in enumerate(self.classes or ())}

    def _from_file(self, file: File) -> Example:
        if self.classes is None:
            caption = read_file(os.path.splitext(file.url)[0] + ".txt", "no caption")
            return _captioned(read_file(file.url, "no such image"), caption, self.encoding)
        if (label := self._labels.get(class_of(file))) is None:
            raise BadSample("of a class that training has not", class_of(file))
        return Example(read_file(file.url, "no such image"), label=label)

    def _from_fields(self, fields: Fields) -> Example:
        """Decode a sample of a tar, from its files by their extensions."""
        images = images_of(fields)
        key = self.caption_column
        plain = fields.get("txt" if self.classes is None else "cls") if key is None else None
        row = {} if plain or "json" not in fields else parse_row(fields["json"], self.encoding)[0]
        if self.classes is None and plain is None and (conversation := self._conversation(row)):
            return _conversation(read_messages(conversation), images)
        if len(images) != 1:
            raise Unfit("no image", f"it holds {sorted(fields)}; needed is one of {IMAGE_FIELDS}")
        if self.classes is not None:
            label = plain.decode(errors="replace") if plain else row.get(key or "label")
            if label is None:
                raise Unfit("no class", f"it holds {sorted(fields)}; needed: a number in cls")
            return Example(images[0], label=self._label(label))
        if plain is None and row.get(key or "") is None:
            where = "txt, or task.data.caption_column for a key" if key is None else repr(key)
            raise Unfit("no caption", f"it holds {sorted(fields)}; needed: {where} of json")
        return _captioned(images[0], row[key or ""] if plain is None else plain, self.encoding)

    def _from_row(self, file: File, finder: ImageFinder, row: Row) -> Example:
        """Decode a row of a table or of a JSON file."""
        image, targets = self._find_columns(row, IMAGE_COLUMNS, Unfit)
        check_split(file, row.get(_column(row, SPLIT, ()) or SPLIT))
        cell = row[image] if image else None
        as_list = [] if cell is None else [cell]
        cells = cell if isinstance(cell, list) else as_list
        if self.classes is None and (conversation := self._conversation(row)):
            if row.get("video") or row.get("videos"):
                raise BadSample("a conversation about a video")
            messages = read_messages(conversation)
            cells = [cell for cell in cells if cell != ""]
            cells = cells or [part["image"] for part in image_parts(messages)]
            return _conversation(messages, [finder.read(cell) for cell in cells])
        if len(cells) != 1:
            raise BadSample("no image", f"{len(cells)} for one caption or class")
        if self.classes is not None:
            return Example(finder.read(cells[0]), label=self._label(row[targets[0]]))
        return _captioned(finder.read(cells[0]), row[targets[0]], self.encoding)

    def _conversation(self, row: Row) -> Row | None:
        """Return the cells of the row's conversation; None where it has a caption instead."""
        targets = self._targets(row)
        if conversation_columns(targets):
            return {name: row[name] for name in targets}
        is_named = self.caption_column and targets and is_turns(row[targets[0]])
        return {**row, "messages": row[targets[0]]} if is_named else None

    def _targets(self, names: Collection[str]) -> list[str]:
        """Return the columns to learn from: a class, turns, captions, or question and answer."""
        usual = CAPTION_COLUMNS if self.classes is None else LABEL_COLUMNS
        column = _column(names, self.caption_column, usual)
        may_be_conversation = self.classes is None and self.caption_column is None
        conversation = conversation_columns(names) if may_be_conversation else []
        has_turns = bool(conversation) and conversation[0].lower() in TURN_COLUMNS
        return conversation if column is None or has_turns else [column]

    def _find_columns(
        self, names: Collection[str], usual: tuple[str, ...], error: type[Unfit]
    ) -> tuple[str | None, list[str]]:
        """Return the image's column, which a conversation may lack, and the target columns."""
        image = _column(names, self.image_column, usual)
        targets = self._targets(names)
        has_turns = bool(targets) and targets[0].lower() in TURN_COLUMNS
        # A single row may lack the column that the user named, but a whole file may not.
        needs_named_column = bool(self.image_column) and error is UnfitFile
        if targets and (image or (has_turns and not needs_named_column)):
            return image, targets
        target = "caption" if self.classes is None else "label"
        what = "image" if targets else target
        raise error(
            f"no column of {what}s",
            f"it has the columns {list(names)[:20]}: name the right one as task.data.{what}_column",
        )

    def _columns(self, names: Sequence[str]) -> list[str]:
        image, targets = self._find_columns(names, STORED_IMAGE_COLUMNS + IMAGE_COLUMNS, UnfitFile)
        return [
            name
            for name in names
            if name in (image, *targets) or name.lower() in (SPLIT, *BESIDE_TURNS)
        ]

    def _image_path(self, row: Row) -> Any:
        cell = row.get(_column(row, self.image_column, IMAGE_COLUMNS) or "")
        return cell if cell and len(str(cell)) <= 4000 else None  # longer: the image itself

    def _label(self, cell: object) -> int:
        text = str(cell).strip()
        if not text.isdecimal():
            if text not in self._labels:
                raise BadSample(
                    "no class", f"{text[:40]!r} is no number or name of task.data.classes"
                )
            return self._labels[text]
        if self.classes and int(text) >= len(self.classes):
            raise SettingError(
                f"task.data.classes is {len(self.classes)}, but there are images of class "
                f"{int(text)}: set task.data.classes={int(text) + 1} or more"
            )
        return int(text)


def _column(names: Collection[str], given: str | None, usual: tuple[str, ...]) -> str | None:
    """Find the given column or, if none is given, the first usual one. Letter case is ignored."""
    spelled = spellings(names)
    wanted = usual if given is None else (given.lower(),)
    return next((spelled[name] for name in wanted if name in spelled), None)


def _decoded(decode: Callable[[Any], Example], value: Any) -> Example:
    example = decode(value)
    return example._replace(image=decode_image(example.encoded)) if example.images else example


def _conversation(messages: Messages, images: Sequence[bytes]) -> Example:
    messages = with_images(messages, len(images))
    check_question(messages)
    answers = tuple(text_of(message) for message in messages if message["role"] == "assistant")
    return Example(images[0] if images else b"", answers, messages=messages, more=tuple(images[1:]))


def _captioned(image: bytes, cell: Any, encoding: str = UTF8) -> Example:
    """Pair an image with a caption, a file's bytes or a list of captions. Each becomes one line."""
    cell = decode_text(cell, encoding) if isinstance(cell, bytes) else cell
    given = cell if isinstance(cell, list) else [cell]
    if not all(isinstance(caption, str) for caption in given):
        raise BadSample("no string", "needed is a caption, a list of them, or a conversation")
    lines = (" ".join(_HALF_CHARACTER.sub("?", caption).split()) for caption in given)
    captions = tuple(line for line in lines if html.unescape(line).strip())  # as of `&nbsp;`
    if not captions:
        raise BadSample("empty caption")
    return Example(image, captions)
