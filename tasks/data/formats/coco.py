"""Captions as one JSON object: COCO's `images` and `annotations`, or Karpathy's `sentences`."""

from __future__ import annotations

import codecs
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from dd_lightning.tasks.data.encodings import decode_text
from dd_lightning.tasks.data.files import (
    File,
)
from dd_lightning.tasks.data.records import (
    SPLIT,
    BadFile,
    BadSample,
    UnfitFile,
    damage_as,
)

from .reading import (
    MAX_ROW_BYTES,
    Row,
)

_TOP = re.compile(rb'"(images|annotations|licenses)"\s*:\s*\[\s*\{')
_OTHER_TASKS = re.compile(r"(^|/)(instances|person_keypoints|stuff|panoptic|image_info)_[^/]*json$")
_KEPT = {
    *("images", "annotations", "id", "image_id", "file_name", "caption"),
    *("filepath", "filename", "sentences", "raw", SPLIT),
}


def is_coco(file: File, head: bytes) -> bool:
    """Return whether a file that begins with `head` is one object that lists images."""
    text = head.removeprefix(codecs.BOM_UTF8).lstrip()
    is_object = text.startswith(b"{") and b"}\n{" not in text.replace(b"\r", b"")
    return is_object and ".jsonl" not in file.name.lower() and bool(_TOP.search(text))


def is_of_other_task(file: File) -> bool:
    """Return whether the file's name is one that COCO uses for boxes, masks or key points."""
    return bool(_OTHER_TASKS.search(file.name))


def coco_rows(blocks: Iterable[bytes]) -> Iterator[tuple[Row, int]]:
    """Yield a row for each image with all its captions, and its share of bytes. Raises BadFile."""
    content = bytearray()
    for block in blocks:
        content += block
        if len(content) > MAX_ROW_BYTES:
            raise UnfitFile("too large a JSON object", "write one image and its captions a line")
    if b'"caption"' not in content and b'"sentences"' not in content:
        raise UnfitFile("annotations without captions")
    captions = defaultdict(list)
    size = len(content)
    try:
        text = decode_text(bytes(content))
    except BadSample as error:
        raise BadFile("damaged COCO captions", error) from None
    del content
    with damage_as("damaged COCO captions", ValueError, KeyError, TypeError, AttributeError):
        document = json.loads(
            text, object_hook=lambda entry: {k: entry[k] for k in _KEPT & set(entry)}
        )
        del text
        for annotation in document.pop("annotations", ()):
            captions[annotation["image_id"]].append(annotation.get("caption"))
        for image in document["images"]:
            names = (image.get(key) for key in ("filepath", "filename", "file_name"))
            sentences = [sentence["raw"] for sentence in image.get("sentences", ())]
            texts = sentences or captions[image.get("id")]
            row = {
                "image": "/".join(filter(None, names)),
                "caption": texts,
                SPLIT: image.get(SPLIT),
            }
            yield row, size // len(document["images"])
