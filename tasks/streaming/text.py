"""Packed sequences of tokens from documents, conversations or token ids."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data.encoder import DocumentEncoder
from dd_lightning.tasks.data.texts import IGNORED, TextFormats

from .datamodule import Ingredient, Recipe, StreamDataModule
from .feeds import EncodeConversation
from .prepare import check_settings, whole_number
from .shares import Source
from .text_feed import TextFeed, with_labels


def encoder_of(data: StreamDataModule, tokenizer: Any = None) -> DocumentEncoder | None:
    """Return an encoder for `tokenizer`, else for the LightningModule's tokenizer, else None."""
    tokenizer = tokenizer or data.offered("tokenizer")
    return None if tokenizer is None else DocumentEncoder(tokenizer)


def text_ingredient(
    data: StreamDataModule,
    sources: Sequence[Source],
    formats: TextFormats,
    length: int,
    count: int,
    encoder: DocumentEncoder | None,
    chat: EncodeConversation | None = None,
) -> Ingredient:
    """Return an ingredient of `count` sequences of `length` tokens a batch; see `TextFeed`."""
    vocabulary = data.offered("vocab_size")
    formats = replace(formats, vocabulary=vocabulary or getattr(encoder, "vocabulary", 0))
    feed = partial(TextFeed, length=length, encoder=encoder, vocabulary=vocabulary, chat=chat)
    return Ingredient(sources, formats, feed, count)


def stack_ids(sequences: Sequence[np.ndarray]) -> Tensor:
    """Stack the sequences into an int64 tensor of shape `[B, L]`."""
    return torch.from_numpy(np.stack(sequences))


class TextStreamDataModule(StreamDataModule):
    """Batches `{"input_ids": [B, L]}`: documents back to back, each ending in the tokenizer's end
    mark. Validation batches also have `labels`, the same ids with -100 where they are padded.

    A batch with conversations has `labels`, which are -100 outside the answers, and `position_ids`.
    The LightningModule then gives `encode_conversation(messages)`; see `EncodeConversation`.

    Args:
        sequence_length: the number of tokens in a sequence, L.
        tokenizer: see `DocumentEncoder`; None: the LightningModule's `tokenizer`. Ids are checked
            against the module's `vocab_size`.
        text_field: the Parquet column or JSON key that holds the text.
        token_dtype: the dtype of token files that declare none. None means uint16, or a wider type
            if the vocabulary needs it or every second id would be 0.
        **common: the arguments of `StreamDataModule`.
    """

    auto_workers = 2

    def __init__(
        self,
        train: Any = "",
        *,
        sequence_length: int = 1024,
        tokenizer: Any = None,
        text_field: str = "text",
        token_dtype: str | None = None,
        data_slot: int = 0,
        num_data_slots: int = 1,
        **common: Any,
    ) -> None:
        super().__init__(train, data_slot=data_slot, num_data_slots=num_data_slots, **common)
        check_settings(token_dtype=token_dtype)
        self.sequence_length = whole_number("sequence_length", sequence_length)
        self.tokenizer = tokenizer
        self._formats = TextFormats(text_field, token_dtype, encoding=self.encoding)

    @property
    def formats(self) -> TextFormats:
        return self._formats

    def recipe(self) -> Recipe:
        return Recipe([self._text], partial(_collate, end=self._end))

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        collate = partial(_pad, length=self.sequence_length, end=self._end)
        loaders = self._validation_loaders(collate)
        return loaders if len(loaders) > 1 else loaders[0]

    @cached_property
    def _encoder(self) -> DocumentEncoder | None:
        return encoder_of(self, self.tokenizer)

    @property
    def _end(self) -> int | None:
        return None if self._encoder is None else self._encoder.end

    @property
    def _text(self) -> Ingredient:
        shape = (self.sequence_length, self.batch_size)
        chat = self.offered("encode_conversation")
        return text_ingredient(self, self.sources.train, self.formats, *shape, self._encoder, chat)

    def _draw_validation(self, sources: Sequence[Source]) -> list[np.ndarray]:
        sequences = self.validation_set(replace(self._text, sources=sources))
        # a lone token predicts nothing
        return [ids for ids in sequences if ids.size > 1] or sequences


def _collate(
    samples: list[list[Any]], key: tuple[int, ...], account: Account, end: int | None
) -> dict[str, Tensor]:
    if all(ids.ndim == 1 for ids in samples[0]):
        return {"input_ids": stack_ids(samples[0])}
    return _pad(samples[0], samples[0][0].shape[-1], end)


def _pad(sequences: list[np.ndarray], length: int, end: int | None) -> dict[str, Tensor]:
    """Pad the sequences to a batch with `labels`; conversations also get `position_ids`."""
    rows = np.full((3, len(sequences), length), IGNORED)
    for at, sequence in enumerate(sequences):
        rows[:, at, : sequence.shape[-1]] = with_labels(sequence, end)
    ids, labels, positions = torch.from_numpy(rows)
    batch = {"input_ids": ids.clamp(min=0), "labels": labels.clone()}
    if any(sequence.ndim == 2 for sequence in sequences):
        batch["position_ids"] = positions.clamp(min=0)
    return batch
