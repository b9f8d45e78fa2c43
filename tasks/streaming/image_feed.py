"""Decodes and transforms images one by one, and makes batches of them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from dd_lightning.errors import SettingError
from dd_lightning.records import Account
from dd_lightning.tasks.data import images
from dd_lightning.tasks.data.conversations import captioned
from dd_lightning.tasks.data.records import (
    BadSample,
    Inspector,
)
from dd_lightning.tasks.data.texts import IGNORED

from .feeds import EncodeConversation, Feed, check_answer, encode_conversation
from .stream import Item, RecordStream

log = logging.getLogger(__name__)
SORTED_RUN = 500  # so many images of one class in a row show that mixing has failed
Transform = Callable[[Any], Tensor]  # of a PIL image in RGB


class Sample(NamedTuple):
    """An `Example` that is ready to be collated into a batch.

    Args:
        pixels: the transformed images. A validation set stays in memory, so it keeps an image as
            encoded bytes if those are smaller.
        tokens: ids and labels of a conversation, `[2, length]`.
        cuts: descriptions of what was cut from the sample, for the `Account`.
    """

    name: str
    epoch: int
    pixels: list[Tensor | bytes]
    caption: str
    label: int
    tokens: np.ndarray | None
    cuts: set[str]


class ImageFeed(Feed):
    """Turns image records into `Sample`s, with at most one image in memory at its full size.

    Args:
        chat: the function that tokenizes a conversation. If None, the answers of a conversation
            about one image serve as its captions.
    """

    exact_samples = 5000

    def __init__(
        self,
        stream: RecordStream,
        inspector: Inspector,
        epochs: int | None,
        transform: Transform,
        chat: EncodeConversation | None = None,
    ) -> None:
        super().__init__(stream, inspector, epochs)
        self._transform, self._chat = transform, chat
        self._label, self._run = -1, 0

    def take(self) -> Sample | None:
        return self._next(decodes=True)

    def _pass_one(self) -> None:
        self._next(decodes=False)

    def _next(self, decodes: bool) -> Sample | None:
        for item in self._items:
            try:
                example = item.record.load()
                sample = self._sample(item, example, decodes)
            except BadSample as error:
                self._accept(item, error)
                continue
            self._accept(item, example)
            self.drawn += 1
            read = self.inspector.account.read
            read["images"] += len(sample.pixels)
            if not item.record.size:  # read only now
                read["bytes"] += sum(map(len, example.images))
            self._watch_order(example.label)
            return sample
        self._at_end()
        return None

    def _sample(self, item: Item, example: images.Example, decodes: bool) -> Sample:
        stored, tokens, cuts, epoch = example.images, None, list[str](), item.position.epoch
        if example.messages and self._chat is not None:
            tokens, kept, cuts = encode_conversation(self._chat, example.messages)
            check_answer(tokens[1])
            stored = stored[:kept]
        elif len(stored) != 1:
            raise BadSample("a conversation without exactly one image", "train on it with task=vlm")
        elif example.messages:
            cuts = ["conversation: each epoch takes one answer as the caption"]
        elif len(example.captions) > 1:
            cuts = ["caption of several lines: each epoch takes one"]
        caption = example.captions[epoch % len(example.captions)] if example.captions else ""
        pixels = [self._pixels(one) if decodes else one for one in stored]
        return Sample(item.record.name, epoch, pixels, caption, example.label, tokens, set(cuts))

    def _pixels(self, stored: bytes) -> Tensor | bytes:
        pixels = self._transform(images.decode_image(stored))
        return stored if self._epochs is not None and len(stored) < pixels.nbytes else pixels

    def _watch_order(self, label: int) -> None:
        if label < 0 or self._epochs is not None or self._run == SORTED_RUN:
            return
        self._label, self._run = label, self._run + 1 if label == self._label else 1
        if self._run == SORTED_RUN:
            log.warning(
                "data: %d images in a row of %s are of one class. If it is sorted, write more "
                "shards, or raise task.data.shuffle_buffer and shuffle_bytes",
                *(SORTED_RUN, self.inspector.source),
            )


@dataclass(frozen=True, slots=True)
class ImageCollate:
    """Makes a batch of classes, captions or conversations; picklable.

    Args:
        encode_caption: gives ids of a fixed length, and whether the caption was cut to it.
        class_names: the names of the classes, which are added to each batch if given.
        chat: tokenizes captions as conversations, in a batch that has both.
    """

    transform: Transform
    encode_caption: Callable[[str], tuple[Tensor, bool]] | None = None
    class_names: tuple[str, ...] = ()
    chat: EncodeConversation | None = None

    def __call__(self, samples: Sequence[Sample]) -> dict[str, Any]:
        batch: dict[str, Any] = {"class_names": self.class_names} if self.class_names else {}
        pixels = [
            self.transform(images.decode_image(image)) if isinstance(image, bytes) else image
            for one in samples
            for image in one.pixels
        ]
        if pixels:
            batch["pixel_values"] = torch.stack(pixels)
        if any(one.tokens is not None for one in samples):
            return batch | self._conversations(samples)
        if self.encode_caption is None:
            return batch | {"labels": torch.tensor([one.label for one in samples])}
        rows = [self.encode_caption(one.caption) for one in samples]
        for one, (ids, was_cut) in zip(samples, rows, strict=True):
            if was_cut:
                one.cuts.add(f"caption of more than {len(ids)} tokens")
        return batch | {"input_ids": torch.stack([ids for ids, _ in rows])}

    def training(
        self, samples: list[list[Any]], key: tuple[int, ...], account: Account
    ) -> dict[str, Any]:
        """Collate a training batch of images and any text sequences, and record what was cut."""
        batch = self(samples[0])
        for one in samples[0]:
            for reason in sorted(one.cuts) if one.epoch == 0 else ():
                account.note("cut", reason, one.name)
        if samples[1:]:
            if any(ids.ndim > 1 for ids in samples[1]):
                raise SettingError("task.data.text has token ids with labels; allowed: plain text")
            batch["text_ids"] = torch.from_numpy(np.stack(samples[1]))
        return batch

    def _conversations(self, samples: Sequence[Sample]) -> dict[str, Tensor]:
        assert self.chat is not None
        rows = []
        for one in samples:
            if (tokens := one.tokens) is None:
                tokens, _, cuts = encode_conversation(self.chat, captioned(one.caption), "caption")
                one.cuts.update(cuts)
            rows.append(torch.from_numpy(tokens.T))
        ids, labels = torch.nn.utils.rnn.pad_sequence(rows, True, IGNORED).unbind(2)
        mask = (ids != IGNORED).long()
        return {"input_ids": ids * mask, "labels": labels.contiguous(), "attention_mask": mask}
