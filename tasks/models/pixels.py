"""Resizes a VLM's image encoder to another resolution, and turns its input back into a picture."""

from __future__ import annotations

import copy
import math
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.errors import SettingError


def with_image_size(config: Any, processor: Any, side: int | None) -> tuple[Any, Any]:
    """Return an encoder's configuration and image processor for images of `side` pixels."""
    if side is None:
        return config, processor
    if type(side) is not int or side <= 0 or side % config.patch_size:
        raise SettingError(
            f"image_size is {side!r}; allowed: null, or a multiple of the encoder's patch size, "
            f"{config.patch_size}."
        )
    config = copy.deepcopy(config)
    square = {"height": side, "width": side}
    config.image_size = side
    sizes = {"size": square}
    if getattr(processor, "do_center_crop", False):  # the crop keeps its share of the image
        factor = side / processor.crop_size["height"]
        size = {name: round(factor * old) for name, old in dict(processor.size).items() if old}
        sizes = {"size": size, "crop_size": square}
    return config, type(processor).from_dict(processor.to_dict() | sizes)


def resized_weights(encoder: nn.Module, target: nn.Module) -> dict[str, Tensor]:
    """Return the encoder's weights, with the positions' embeddings interpolated for `target`."""
    weights = encoder.state_dict()
    target_weights = target.state_dict()
    for name, value in weights.items():
        if "position_embedding" in name and value.shape != target_weights[name].shape:
            rows_PD = value.flatten(0, -2)
            old_side = math.isqrt(len(rows_PD))
            new_side = math.isqrt(target_weights[name].shape[-2])
            first = len(rows_PD) - old_side * old_side  # 1 with a class token
            grid = rows_PD[first:].T.reshape(1, -1, old_side, old_side)
            grid = nn.functional.interpolate(grid, (new_side, new_side), mode="bicubic")
            weights[name] = torch.cat([rows_PD[:first], grid[0].flatten(1).T]).view_as(
                target_weights[name]
            )
    return weights


def as_picture(pixels_3HW: Tensor, processor: Any) -> Any:
    """Undo an image processor's normalization, and return the PIL image that the model sees."""
    from torchvision.transforms.functional import to_pil_image

    pixels_HW3 = pixels_3HW.float().cpu().permute(1, 2, 0)
    if processor.do_normalize:
        pixels_HW3 = pixels_HW3 * torch.tensor(processor.image_std)
        pixels_HW3 = pixels_HW3 + torch.tensor(processor.image_mean)
    return to_pil_image(pixels_HW3.clamp(0, 1).permute(2, 0, 1))
