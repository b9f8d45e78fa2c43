"""The DataModules of images with classes, captions or conversations."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from torch.utils.data import DataLoader

from dd_lightning.tasks.data.images import ImageFormats
from dd_lightning.tasks.data.texts import TextFormats

from .datamodule import Ingredient, Recipe, StreamDataModule
from .image_feed import ImageCollate, ImageFeed, Sample
from .prepare import check_settings, whole_number
from .shares import Source
from .sources import Sources, class_names, find_training, find_validation
from .text import encoder_of, text_ingredient


class _ImageDataModule(StreamDataModule):
    """The base of the image DataModules.

    The LightningModule's `image_transform(train: bool)` gives a function from a PIL image to a
    tensor.
    """

    @property
    def formats(self) -> ImageFormats:
        raise NotImplementedError

    @property
    def checking_formats(self) -> ImageFormats:
        return replace(self.formats, decodes=True)

    def _images(self, sources: Sequence[Source], formats: ImageFormats, train: bool) -> Ingredient:
        transform = self.from_module("image_transform")(train)
        feed = partial(
            ImageFeed,
            transform=transform,
            chat=self.offered("encode_conversation"),
            encode_caption=self.offered("encode_caption"),
        )
        return Ingredient(sources, formats, feed, self.batch_size)

    def _collate(self, train: bool, **more: Any) -> ImageCollate:
        return ImageCollate(self.from_module("image_transform")(train), **more)

    def _loader(self, samples: list[Sample], collate: ImageCollate) -> DataLoader[Any]:
        return DataLoader(samples, self.batch_size, collate_fn=collate)  # type: ignore[arg-type]

    def _draw_validation(self, sources: Sequence[Source]) -> list[Sample]:
        return self.validation_set(self._images(sources, self.formats, train=False))


class ClassStreamDataModule(_ImageDataModule):
    """Batches `{"pixel_values": [B, 3, H, W], "labels": [B]}`, from a folder for each class, from
    tars with a `cls`, or from Parquet or Arrow with a `label`.

    Args:
        classes, image_column, label_column: see `class_names`.
        **common: the arguments of `StreamDataModule`.
    """

    def __init__(
        self,
        train: Any = "",
        *,
        classes: Any = None,
        data_slot: int = 0,
        num_data_slots: int = 1,
        image_column: str | None = None,
        label_column: str | None = None,
        **common: Any,
    ) -> None:
        super().__init__(train, data_slot=data_slot, num_data_slots=num_data_slots, **common)
        self._classes = classes
        self._columns = (image_column, label_column)

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, in the order of their labels."""
        role = "validation" if self.train is False else "train"
        return class_names(getattr(self, role), self._classes, role, *self._columns)

    @property
    def formats(self) -> ImageFormats:
        return ImageFormats(self.classes, *self._columns, encoding=self.encoding)

    def recipe(self) -> Recipe:
        images = self._images(self.sources.train, self.formats, train=True)
        return Recipe([images], self._collate(train=True).training)

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        loaders = self._validation_loaders(self._collate(train=False))
        return loaders if len(loaders) > 1 else loaders[0]

    def _draw_validation(self, sources: Sequence[Source]) -> list[Sample]:
        samples = super()._draw_validation(sources)
        labels = [sample.label for sample in samples]
        seen = len(set(labels))
        is_cut = len(samples) == self.validation_samples
        has_few_classes = 2 * seen <= min(len(self.classes), len(labels) // 4)
        if not (is_cut and has_few_classes):
            return samples
        # The data is sorted by class, so only all of it can give a fair sample.
        whole = self.validation_set(self._images(sources, self.formats, train=False), is_whole=True)
        return random.Random(0).sample(whole, len(samples))


class CaptionStreamDataModule(_ImageDataModule):
    """Batches `{"pixel_values": [B, 3, H, W], "input_ids": [B, T]}`, of images with captions.

    The LightningModule also gives `encode_caption(text) -> (ids [T], whether it was cut)`, which
    may raise BadSample.

    If it has `encode_conversation(messages)`, a batch with conversations has `input_ids`, `labels`
    and `attention_mask`, all `[B, L]`, and the `pixel_values` of all its images, if it has any.

    Args:
        image_column, caption_column: a table's columns. If None, the usual names are tried.
        image_folder: where the images that a table names are.
        zero_shot: images in classes. They are the last validation loader, of `pixel_values`,
            `labels` and `class_names`.
        classes: the classes of the `zero_shot` images; see `class_names`.
        text: plain text data, in the same forms as `train`. Each training batch then also has
            `text_ids`, `[text_batch_size, text_length]`, packed by the module's `tokenizer`.
        text_validation: plain text to validate on. It is a further loader, of only `text_ids`.
        **common: the arguments of `StreamDataModule`.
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
        image_folder: str | None = None,
        classes: Any = None,
        text_validation: Any = None,
        **common: Any,
    ) -> None:
        super().__init__(train, data_slot=data_slot, num_data_slots=num_data_slots, **common)
        check_settings(zero_shot=zero_shot, text=text, text_batch_size=text_batch_size)
        self.zero_shot = None if self.validation is False else zero_shot
        self.text_validation = None if self.validation is False else text_validation
        self.text = None if train is False else text
        self._classes = classes
        self.text_batch_size = whole_number("text_batch_size", text_batch_size)
        self.text_length = whole_number("text_length", text_length)
        self._formats = ImageFormats(
            None, image_column, caption_column, image_folder=image_folder, encoding=self.encoding
        )
        self._text_formats = TextFormats(text_field, encoding=self.encoding)
        self._text_sources: list[Source] = []
        self._zero_shot_sources: list[Source] = []
        self._held_text_sources: list[Source] = []

    @cached_property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes of `zero_shot`, in the order of their labels."""
        return class_names(self.zero_shot, self._classes, "zero_shot") if self.zero_shot else ()

    @property
    def formats(self) -> ImageFormats:
        return self._formats

    @cached_property
    def sources(self) -> Sources:
        sources = super().sources
        if self.text:
            self._text_sources = find_training(
                self.text, "text", self._text_formats, self.listed, self.order
            )
            for source in self._text_sources:
                self.probe(source, self._text_formats)
        if self.text_validation:
            self._held_text_sources = find_validation(
                self.text_validation, "text_validation", self._text_formats, self.listed, self.order
            )
        if self.zero_shot:
            classes = ImageFormats(self.classes)
            self._zero_shot_sources = find_validation(
                self.zero_shot, "zero_shot", classes, self.listed, self.order
            )
        return sources

    def recipe(self) -> Recipe:
        images = self._images(self.sources.train, self.formats, train=True)
        return Recipe([images, *self._text], self._captioned(train=True).training)

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        loaders = self._validation_loaders(self._captioned(train=False))
        if self.text_validation:
            loaders.append(DataLoader(self._held_text, self.batch_size))  # type: ignore[arg-type]
        if self.zero_shot:
            collate = self._collate(train=False, class_names=self.classes)
            loaders.append(self._loader(self._zero_shot_set, collate))
        return loaders if len(loaders) > 1 else loaders[0]

    @property
    def further_sources(self) -> list[Source]:
        return list(self._text_sources) if self.text else []

    def _captioned(self, train: bool) -> ImageCollate:
        encode = self.from_module("encode_caption")
        chat = self.offered("encode_conversation")
        return self._collate(train, encode_caption=encode, chat=chat)

    @cached_property
    def _text(self) -> list[Ingredient]:
        make = partial(text_ingredient, self, self._text_sources, self._text_formats)
        return [make(self.text_length, self.text_batch_size, encoder_of(self))] if self.text else []

    @cached_property
    def _held_text(self) -> list[dict[str, Any]]:
        shape = (self.text_length, self.batch_size)
        text = text_ingredient(
            self, self._held_text_sources, self._text_formats, *shape, encoder_of(self)
        )
        sequences = self.validation_set(text, "text_validation")
        return [{"text_ids": ids} for ids in sequences if ids.shape == (self.text_length,)]

    @cached_property
    def _zero_shot_set(self) -> list[Sample]:
        formats = ImageFormats(self.classes)
        ingredient = self._images(self._zero_shot_sources, formats, train=False)
        return self.validation_set(ingredient, "zero_shot")
