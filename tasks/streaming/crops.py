"""Decodes a photo at the scale that its random crop needs.

libjpeg can decode at a half, a quarter or an eighth of the size, which saves most of the work on a
large photo. The crop is drawn first, as torchvision would draw it for the whole photo.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from dd_lightning.tasks.data import images

JPEG_START = b"\xff\xd8\xff"
REDUCTIONS = (8, 4, 2)
ORIENTATION = 0x0112  # the tag of EXIF
# The orientations under which the upright picture has its sides exchanged, and those under which
# its left or its upper edge is one at which the stored picture ends.
SIDEWAYS = (5, 6, 7, 8)
ENDS_LEFT = (2, 3, 6, 7)
ENDS_ABOVE = (3, 4, 7, 8)


def transformed(encoded: bytes, transform: Callable[[Any], Tensor]) -> Tensor:
    """Decode an image and transform it. Raises BadSample.

    Only a JPEG is decoded at a smaller scale, and only for a `Compose` of torchvision that begins
    with `RandomResizedCrop`.
    """
    steps = _steps_from_crop(transform) if encoded.startswith(JPEG_START) else []
    if not steps:
        return transform(images.decode_image(encoded))
    found = _cropped(encoded, steps[0])
    for step in steps[1:]:
        found = step(found)
    return found  # type: ignore[no-any-return]


def _steps_from_crop(transform: Any) -> list[Any]:
    transforms = sys.modules.get("torchvision.transforms")
    if transforms is None or type(transform) is not transforms.Compose:
        return []
    steps = list(transform.transforms)
    return steps if steps and type(steps[0]) is transforms.RandomResizedCrop else []


def _cropped(encoded: bytes, crop: Any) -> Any:
    """Return what `crop` makes of the photo, from no fewer pixels than the result has."""
    from torchvision.transforms import functional

    image = images.open_image(encoded)
    orientation = None
    with suppress(Exception):  # as when the image is turned
        orientation = image.getexif().get(ORIENTATION)
    width, height = image.size[::-1] if orientation in SIDEWAYS else image.size
    outline = torch.empty(0, height, width, dtype=torch.uint8)
    top, left, rows, columns = crop.get_params(outline, crop.scale, crop.ratio)
    most = min(rows // crop.size[0], columns // crop.size[1])
    reduction = next((factor for factor in REDUCTIONS if factor <= most), 1)
    if reduction == 1 or not image.draft(None, tuple(side // reduction for side in image.size)):
        upright = images.load_image(image)
        return functional.resized_crop(
            upright, top, left, rows, columns, crop.size, crop.interpolation, crop.antialias
        )
    # The last pixel of a reduced side may reach beyond the photo's end.
    left += -width % reduction if orientation in ENDS_LEFT else 0
    top += -height % reduction if orientation in ENDS_ABOVE else 0
    box = (
        left / reduction,
        top / reduction,
        (left + columns) / reduction,
        (top + rows) / reduction,
    )
    resampling = functional.pil_modes_mapping[crop.interpolation]
    return images.load_image(image).resize((crop.size[1], crop.size[0]), resampling, box)
