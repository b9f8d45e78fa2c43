"""Images with captions or classes from webdataset tars, tables or folders."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from dd_lightning.records import Account
from dd_lightning.tasks.data.images import Example, ImageFormats, decode_image
from dd_lightning.tasks.data.texts import TextFormats

from .datamodule import Ingredient, Recipe, StreamDataModule
from .feeds import ImageFeed
from .prepare import check_settings, whole_number
from .sources import Source, Sources, class_names, find_training, find_validation
from .text import stack_ids, text_ingredient

log = logging.getLogger(__name__)
Sample = tuple[Example, str, int]  # as `ImageFeed` gives it


@dataclass(frozen=True, slots=True)
class ImageCollate:
    """Makes `pixel_values`, and `input_ids` of captions or else `labels`; picklable.

    Args:
        transform: of a PIL image in RGB.
        encode_caption: gives ids of a fixed length, and whether the caption was cut to it.
        class_names: also go into each batch, if given.
    """

    transform: Callable[[Any], Tensor]
    encode_caption: Callable[[str], tuple[Tensor, bool]] | None = None
    class_names: tuple[str, ...] = ()

    def __call__(self, samples: Sequence[Sample], account: Account | None = None) -> dict[str, Any]:
        images = (one.image or decode_image(one.encoded) for one, _, _ in samples)
        batch: dict[str, Any] = {"pixel_values": torch.stack([self.transform(i) for i in images])}
        if self.class_names:
            batch["class_names"] = self.class_names
        if self.encode_caption is None:
            return {**batch, "labels": torch.tensor([one.label for one, _, _ in samples])}
        rows = []
        for one, name, epoch in samples:
            ids, was_cut = self.encode_caption(one.captions[epoch % len(one.captions)])
            rows.append(ids)
            if account is not None and epoch == 0:
                if was_cut:
                    account.note("cut", f"caption of more than {len(ids)} tokens", name)
                if len(one.captions) > 1:
                    account.note("cut", "caption of several lines: each epoch takes one", name)
        return {**batch, "input_ids": torch.stack(rows)}

    def training(
        self, samples: list[list[Any]], key: tuple[int, ...], account: Account
    ) -> dict[str, Any]:
        """Of images and, if there are any, sequences of text. The same key gives the same crops."""
        with _seeded(key):
            batch = self(samples[0], account)
        return {**batch, "text_ids": stack_ids(samples[1])} if samples[1:] else batch


class _UndecodedFeed(ImageFeed):
    """For a validation set, which stays in memory: images are checked, and kept as stored."""

    def take(self) -> Sample | None:
        sample = super().take()
        return sample and (sample[0]._replace(image=None), sample[1], sample[2])


class _ImageDataModule(StreamDataModule):
    """The LightningModule gives `image_transform(train: bool)`: from a PIL image to a tensor."""

    @property
    def formats(self) -> ImageFormats:
        raise NotImplementedError

    @property
    def checking_formats(self) -> ImageFormats:
        return replace(self.formats, decodes=True)

    def _images(self) -> Ingredient:
        return Ingredient(self.sources.train, self.formats, ImageFeed, self.batch_size)

    def _collate(self, train: bool, **more: Any) -> ImageCollate:
        return ImageCollate(self.from_module("image_transform")(train), **more)

    def _loader(self, samples: list[Sample], collate: ImageCollate) -> DataLoader[Any]:
        return DataLoader(samples, self.batch_size, collate_fn=collate)  # type: ignore[arg-type]

    @cached_property
    def _validation_set(self) -> list[Sample]:
        found = Ingredient(self.sources.validation, self.formats, _UndecodedFeed, self.batch_size)
        return self.validation_set(found)


class ClassStreamDataModule(_ImageDataModule):
    """Batches `{"pixel_values": [B, 3, H, W], "labels": [B]}`, from a folder for each class or from
    tars with a `cls`.

    Args:
        classes: see `class_names`.
        **common: those of `StreamDataModule`.
    """

    def __init__(
        self,
        train: Any = "",
        *,
        classes: Any = None,
        data_slot: int = 0,
        num_data_slots: int = 1,
        **common: Any,
    ) -> None:
        super().__init__(train, data_slot=data_slot, num_data_slots=num_data_slots, **common)
        self._classes = classes

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """Their names, in the order of their labels."""
        return class_names(self.train, self._classes)

    @property
    def formats(self) -> ImageFormats:
        return ImageFormats(self.classes)

    def recipe(self) -> Recipe:
        return Recipe([self._images()], self._collate(train=True).training)

    def val_dataloader(self) -> DataLoader[Any]:
        return self._loader(self._validation_set, self._collate(train=False))

    @cached_property
    def _validation_set(self) -> list[Sample]:
        samples = super()._validation_set
        labels = [example.label for example, _, _ in samples]
        seen, is_cut = len(set(labels)), len(samples) == self.validation_samples
        changes = np.count_nonzero(np.diff(labels))
        if is_cut and seen < len(self.classes) and changes < min(seen, len(labels) // 8):
            log.warning(
                "data: the validation data is sorted by class, so its first %d images have only %d "
                "of %d classes: set task.data.validation_samples=null",
                *(len(samples), seen, len(self.classes)),
            )
        return samples


class CaptionStreamDataModule(_ImageDataModule):
    """Batches `{"pixel_values": [B, 3, H, W], "input_ids": [B, T]}`, from tars, a table of paths
    and captions, or images with a .txt beside each.

    The LightningModule also gives `encode_caption(text) -> (ids [T], whether it was cut)`.

    Args:
        image_column, caption_column: see `ImageFormats`.
        zero_shot: a folder for each class. It is a second validation loader, of `pixel_values`,
            `labels` and `class_names`.
        text: plain text, given as `train` is. Each training batch then also has `text_ids`,
            `[text_batch_size, text_length]`, packed by the module's `tokenizer`.
        **common: those of `StreamDataModule`.
    """

    def __init__(
        self,
        train: Any = "",
        *,
        image_column: str | None = None,
        caption_column: str | None = None,
        zero_shot: Any = None,
        text: Any = None,
        text_batch_size: int = 0,
        text_length: int = 128,
        text_field: str = "text",
        data_slot: int = 0,
        num_data_slots: int = 1,
        **common: Any,
    ) -> None:
        super().__init__(train, data_slot=data_slot, num_data_slots=num_data_slots, **common)
        check_settings(zero_shot=zero_shot, text=text, text_batch_size=text_batch_size)
        self.zero_shot, self.text = zero_shot, text
        self.text_batch_size = whole_number("text_batch_size", text_batch_size)
        self.text_length = whole_number("text_length", text_length)
        self._formats = ImageFormats(None, image_column, caption_column)
        self._text_formats = TextFormats(text_field)
        self._text_sources: list[Source] = []
        self._zero_shot_sources: list[Source] = []

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """The names of those of `zero_shot`, in the order of their labels."""
        return class_names(self.zero_shot, role="zero_shot") if self.zero_shot else ()

    @property
    def formats(self) -> ImageFormats:
        return self._formats

    @cached_property
    def sources(self) -> Sources:
        found = super().sources
        if self.text:
            self._text_sources = find_training(self.text, "text", self._text_formats, self.listed)
            for source in self._text_sources:
                self.probe(source, self._text_formats)
        if self.zero_shot:
            classes = ImageFormats(self.classes)
            self._zero_shot_sources = find_validation(
                self.zero_shot, "zero_shot", classes, self.listed
            )
        return found

    def recipe(self) -> Recipe:
        return Recipe([self._images(), *self._text], self._captioned(train=True).training)

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        captions = self._loader(self._validation_set, self._captioned(train=False))
        if not self.zero_shot:
            return captions
        collate = self._collate(train=False, class_names=self.classes)
        return [captions, self._loader(self._zero_shot_set, collate)]

    def _captioned(self, train: bool) -> ImageCollate:
        return self._collate(train, encode_caption=self.from_module("encode_caption"))

    @cached_property
    def _text(self) -> list[Ingredient]:
        make = partial(text_ingredient, self, self._text_sources, self._text_formats)
        return [make(self.text_length, self.text_batch_size)] if self.text else []

    @cached_property
    def _zero_shot_set(self) -> list[Sample]:
        formats = ImageFormats(self.classes)
        found = Ingredient(self._zero_shot_sources, formats, _UndecodedFeed, self.batch_size)
        return self.validation_set(found, "zero_shot")


@contextmanager
def _seeded(key: tuple[int, ...]) -> Iterator[None]:
    """Transforms take no generator: seed the global ones, and leave them as they were."""
    before = torch.default_generator.get_state(), random.getstate(), np.random.get_state()
    seed = int(np.random.SeedSequence(key).generate_state(1)[0])
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    try:
        yield
    finally:
        torch.default_generator.set_state(before[0])
        random.setstate(before[1])
        np.random.set_state(before[2])
