"""Turns image records into samples and batches, for the DataModules of `streaming/images.py`.

`ImageFeed` decodes and transforms one image at a time, and skips bad records. `ImageCollate` then
stacks the samples into a batch with class labels, captions or conversations.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from dd_lightning.errors import SettingError
from dd_lightning.records.data_account import Account
from dd_lightning.tasks.data import images
from dd_lightning.tasks.data.conversations import captioned
from dd_lightning.tasks.data.records import (
    BadSample,
    Inspector,
)
from dd_lightning.tasks.data.texts import IGNORED

from .crops import transformed
from .feeds import EncodeConversation, Feed, check_answer, encode_conversation
from .stream import Item, RecordStream

log = logging.getLogger(__name__)
SORTED_RUN = 500  # so many images of one class in a row show that mixing has failed
Transform = Callable[[Any], Tensor]  # of a PIL image in RGB
EncodeCaption = Callable[[str], tuple[Tensor, bool]]


class Sample(NamedTuple):
    """An `Example` that is ready to be collated into a batch.

    Args:
        pixels: the transformed images. A validation set stays in memory, so it keeps an image as
            encoded bytes if those are smaller.
        tokens: ids and labels of a conversation, `[2, length]`.
        cuts: descriptions of what was cut from the sample, for the `Account`.
        encoded: what `encode_caption` gives for the caption, if it has been called.
    """

    name: str
    epoch: int
    pixels: list[Tensor | bytes]
    caption: str
    label: int
    tokens: np.ndarray | None
    cuts: set[str]
    encoded: tuple[Tensor, bool] | None = None


class ImageFeed(Feed):
    """Turns image records into `Sample`s, with at most one image in memory at its full size.

    Args:
        chat: the function that tokenizes a conversation. If None, the answers of a conversation
            about one image serve as its captions.
        encode_caption: tokenizes a caption, and raises BadSample for one without tokens.
    """

    exact_samples = 5000

    def __init__(
        self,
        stream: RecordStream,
        inspector: Inspector,
        epochs: int | None,
        transform: Transform,
        chat: EncodeConversation | None = None,
        encode_caption: EncodeCaption | None = None,
    ) -> None:
        super().__init__(stream, inspector, epochs)
        self._transform = transform
        self._chat = chat
        self._encode_caption = encode_caption
        self._last_label = -1
        self._same_in_a_row = 0

    def take(self) -> Sample | None:
        return self._next(decodes=True)

    def _pass_one(self) -> None:
        self._next(decodes=False)  # Skipping a sample does not need its pixels.

    def _next(self, decodes: bool) -> Sample | None:
        """Return the sample of the next good record, or None at the end of a finite feed."""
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
            if not item.record.size:  # its images lie in other files, which were read only now
                read["bytes"] += sum(map(len, example.images))
            self._watch_order(example.label)
            return sample
        self._at_end()
        return None

    def _sample(self, item: Item, example: images.Example, decodes: bool) -> Sample:
        """Tokenize the example's conversation or choose its caption. Raises BadSample."""
        encoded_images = example.images
        tokens = None
        cuts: list[str] = []
        if example.messages and self._chat is not None:
            tokens, num_images_kept, cuts = encode_conversation(self._chat, example.messages)
            labels = tokens[1]
            check_answer(labels)
            encoded_images = encoded_images[:num_images_kept]
        elif len(encoded_images) != 1:
            raise BadSample("a conversation without exactly one image", "train on it with task=vlm")
        elif example.messages:
            cuts = ["conversation: each epoch takes one answer as the caption"]
        elif len(example.captions) > 1:
            cuts = ["several captions: each epoch takes one"]
        # An image with several captions gets the next one in each epoch.
        epoch = item.position.epoch // self.stream.pieces
        caption = example.captions[epoch % len(example.captions)] if example.captions else ""
        encode = self._encode_caption
        encoded = encode(caption) if encode and caption and tokens is None else None
        pixels = [self._pixels(image) if decodes else image for image in encoded_images]
        name = item.record.name
        return Sample(name, epoch, pixels, caption, example.label, tokens, set(cuts), encoded)

    def _pixels(self, stored: bytes) -> Tensor | bytes:
        """Decode and transform an image. For validation, keep its bytes if they are smaller."""
        pixels = transformed(stored, self._transform)
        stays_in_memory = self._epochs is not None  # a validation set
        return stored if stays_in_memory and len(stored) < pixels.nbytes else pixels

    def _watch_order(self, label: int) -> None:
        """Warn once if the training images seem to be sorted by their class."""
        is_validation = self._epochs is not None
        has_warned = self._same_in_a_row == SORTED_RUN
        if label < 0 or is_validation or has_warned:
            return
        self._same_in_a_row = self._same_in_a_row + 1 if label == self._last_label else 1
        self._last_label = label
        if self._same_in_a_row == SORTED_RUN:
            log.warning(
                "data: %d images in a row of %s are of one class. If it is sorted, write more "
                "shards, or raise task.data.shuffle_buffer and shuffle_bytes",
                SORTED_RUN,
                self.inspector.source,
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
    encode_caption: EncodeCaption | None = None
    class_names: tuple[str, ...] = ()
    chat: EncodeConversation | None = None

    def __call__(self, samples: Sequence[Sample]) -> dict[str, Any]:
        """Return `pixel_values` with either class `labels`, captions or padded conversations."""
        batch: dict[str, Any] = {"class_names": self.class_names} if self.class_names else {}
        pixels = [
            transformed(image, self.transform) if isinstance(image, bytes) else image
            for sample in samples
            for image in sample.pixels
        ]
        if pixels:
            batch["pixel_values"] = torch.stack(pixels)
        if any(sample.tokens is not None for sample in samples):
            return batch | self._conversations(samples)
        if self.encode_caption is None:
            return batch | {"labels": torch.tensor([sample.label for sample in samples])}
        rows = [sample.encoded or self.encode_caption(sample.caption) for sample in samples]
        for sample, (ids, was_cut) in zip(samples, rows, strict=True):
            if was_cut:
                sample.cuts.add(f"caption of more than {len(ids)} tokens")
        return batch | {"input_ids": torch.stack([ids for ids, _ in rows])}

    def training(
        self, samples: list[list[Any]], key: tuple[int, ...], account: Account
    ) -> dict[str, Any]:
        """Collate a training batch, and record in `account` what was cut.

        Args:
            samples: the image samples and, with `task.data.text`, a second list of token sequences.
        """
        image_samples = samples[0]
        batch = self(image_samples)
        for sample in image_samples:
            if sample.epoch == 0:  # later epochs would count the same cuts again
                for reason in sorted(sample.cuts):
                    account.note("cut", reason, sample.name)
        has_text = len(samples) > 1
        if has_text:
            sequences = samples[1]
            if any(ids.ndim > 1 for ids in sequences):
                raise SettingError("task.data.text has token ids with labels; allowed: plain text")
            batch["text_ids"] = torch.from_numpy(np.stack(sequences))
        return batch

    def _conversations(self, samples: Sequence[Sample]) -> dict[str, Tensor]:
        """Pad the conversations to one length. A plain caption becomes a conversation first."""
        assert self.chat is not None
        rows = []
        for sample in samples:
            tokens = sample.tokens
            if tokens is None:
                tokens, _, cuts = encode_conversation(
                    self.chat, captioned(sample.caption), "caption"
                )
                sample.cuts.update(cuts)
            rows.append(torch.from_numpy(tokens.T))
        padded = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=IGNORED)
        ids, labels = padded.unbind(2)
        mask = (ids != IGNORED).long()
        ids = ids * mask  # The padding becomes token 0, which an embedding can look up.
        return {"input_ids": ids, "labels": labels.contiguous(), "attention_mask": mask}
