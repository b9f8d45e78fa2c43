"""A photo that is decoded at a smaller scale gives the crop that torchvision makes of the whole."""

from __future__ import annotations

import io

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps
from torchvision import transforms

from dd_lightning.tasks.data import images
from dd_lightning.tasks.data.records import BadSample
from dd_lightning.tasks.streaming.crops import transformed

pytestmark = pytest.mark.unit
SIZE = (24, 40)


def photo(width, height, orientation=1, mode="RGB"):
    """Return a JPEG of waves, in which a shift by a few pixels shows."""
    y, x = np.mgrid[:height, :width]
    waves = np.stack([np.sin(x / 30), np.sin(y / 30), np.sin((x + y) / 70)], -1)
    exif = Image.Exif()
    exif[0x112] = orientation
    file = io.BytesIO()
    picture = Image.fromarray((128 + 120 * waves).astype(np.uint8)).convert(mode)
    picture.save(file, "JPEG", exif=exif, quality=95)
    return file.getvalue()


def random_crop(least):
    crop = transforms.RandomResizedCrop(SIZE, scale=(least, 1.0))
    return transforms.Compose([crop, transforms.RandomHorizontalFlip(), transforms.ToTensor()])


def both(encoded, transform, seed):
    """Return our pixels and torchvision's, each with the next random number."""
    whole = ImageOps.exif_transpose(Image.open(io.BytesIO(encoded))).convert("RGB")
    torch.manual_seed(seed)
    ours = transformed(encoded, transform), torch.rand(())
    torch.manual_seed(seed)
    return ours, (transform(whole), torch.rand(()))


@pytest.mark.parametrize(
    ("orientation", "mode"), [*((turn, "RGB") for turn in range(1, 9)), (6, "L"), (1, "CMYK")]
)
def test_the_crop_is_that_of_the_whole_upright_photo(orientation, mode):
    encoded = photo(801, 601, orientation, mode)  # so the reduced sides end in part of a pixel
    for seed in range(4):
        (ours, our_next), (theirs, their_next) = both(encoded, random_crop(0.3), seed)
        assert our_next == their_next and 0 < (ours - theirs).abs().mean() < 0.01


def test_a_photo_is_decoded_as_small_as_leaves_the_crop_its_pixels(monkeypatch):
    widths = []
    load = images.load_image
    monkeypatch.setattr(
        images, "load_image", lambda image: widths.append(image.width) or load(image)
    )
    encoded = photo(400, 304)
    transform = random_crop(0.01)
    crop = transform.transforms[0]
    for seed in range(60):
        torch.manual_seed(seed)
        *_, rows, columns = crop.get_params(torch.empty(3, 304, 400), crop.scale, crop.ratio)
        torch.manual_seed(seed)
        transformed(encoded, transform)
        spare = min(rows / SIZE[0], columns / SIZE[1]) * widths[-1] / 400
        assert (spare >= 1 or widths[-1] == 400) and (spare < 2 or widths[-1] == 50)
    assert set(widths) == {50, 100, 200, 400}


def test_small_photos_and_evaluation_keep_their_bits():
    steps = [transforms.Resize(32), transforms.CenterCrop(24), transforms.ToTensor()]
    for encoded, transform in [
        (photo(70, 60, 6), random_crop(0.3)),
        (photo(800, 600, 6), transforms.Compose(steps)),
    ]:
        torch.testing.assert_close(*both(encoded, transform, 0), rtol=0, atol=0)


@pytest.mark.parametrize("length", [10, 5000])
def test_a_photo_that_is_cut_off_is_a_bad_sample(length):
    with pytest.raises(BadSample):
        transformed(photo(800, 600)[:length], random_crop(0.9))
