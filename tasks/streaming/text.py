"""Packed sequences of tokens from parquet, JSON lines, plain text or token files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from dd_lightning.errors import SettingError
from dd_lightning.records import Account
from dd_lightning.tasks.data.encoder import DocumentEncoder
from dd_lightning.tasks.data.texts import TextFormats

from .datamodule import Ingredient, Recipe, StreamDataModule
from .feeds import TextFeed
from .prepare import check_settings, whole_number
from .sources import Source

IGNORED = -100  # a label that counts in no loss


def text_ingredient(
    data: StreamDataModule,
    sources: Sequence[Source],
    formats: TextFormats,
    length: int,
    count: int,
    tokenizer: Any = None,
) -> Ingredient:
    """Sequences by `tokenizer`, else by that of the DataModule's LightningModule."""
    module = None if data.trainer is None else data.trainer.lightning_module
    tokenizer = tokenizer or getattr(module, "tokenizer", None)
    encode = _no_tokenizer if tokenizer is None else DocumentEncoder(tokenizer)
    vocabulary = getattr(module, "vocab_size", None)
    formats = replace(formats, vocabulary=vocabulary or getattr(encode, "vocabulary", 0))
    feed = partial(TextFeed, length=length, encode=encode, vocabulary=vocabulary)
    return Ingredient(sources, formats, feed, count)


def stack_ids(sequences: Sequence[np.ndarray]) -> Tensor:
    """`[B, L]` int64."""
    return torch.from_numpy(np.stack(sequences))


class TextStreamDataModule(StreamDataModule):
    """Batches `{"input_ids": [B, L]}`: documents back to back, each ending in the tokenizer's end
    mark. Validation batches also have `labels`, the same ids with -100 where they are padded.

    Args:
        sequence_length: L.
        tokenizer: see `DocumentEncoder`; None: the LightningModule's `tokenizer`. Ids are checked
            against the module's `vocab_size`.
        text_field: the column of parquet, or the key of JSON.
        token_dtype: of token files that do not say theirs. None: uint16, or wider where the
            vocabulary needs it or every second id would be 0.
        **common: those of `StreamDataModule`.
    """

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
        self._formats = TextFormats(text_field, token_dtype)

    @property
    def formats(self) -> TextFormats:
        return self._formats

    def recipe(self) -> Recipe:
        return Recipe([self._text], _collate)

    def val_dataloader(self) -> DataLoader[Any]:
        collate = partial(_pad, length=self.sequence_length)
        return DataLoader(self._validation_set, self.batch_size, collate_fn=collate)  # type: ignore[arg-type]

    @cached_property
    def _text(self) -> Ingredient:
        shape = (self.sequence_length, self.batch_size)
        return text_ingredient(self, self.sources.train, self.formats, *shape, self.tokenizer)

    @cached_property
    def _validation_set(self) -> list[np.ndarray]:
        text = self._text
        found = self.validation_set(
            Ingredient(self.sources.validation, text.formats, text.make_feed, text.count)
        )
        return [ids for ids in found if len(ids) > 1] or found  # a lone token predicts nothing


def _collate(samples: list[list[Any]], key: tuple[int, ...], account: Account) -> dict[str, Tensor]:
    return {"input_ids": stack_ids(samples[0])}


def _pad(sequences: list[np.ndarray], length: int) -> dict[str, Tensor]:
    labels = stack_ids(
        [np.pad(ids, (0, length - len(ids)), constant_values=IGNORED) for ids in sequences]
    )
    return {"input_ids": labels.clamp(min=0), "labels": labels}


def _no_tokenizer(texts: list[str]) -> NoReturn:
    raise SettingError(
        "the data is text, but the LightningModule has no `tokenizer`: give task.data.tokenizer"
    )
