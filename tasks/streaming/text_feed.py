"""Packs documents and conversations into token sequences of one length, for `streaming/text.py`.

A very long document would fill many batches in a row. So its *middle* is set aside, and supplies
one sequence in every `TURNS` while other documents are packed in between.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from dd_lightning.errors import SettingError
from dd_lightning.tasks.data.encoder import DocumentEncoder
from dd_lightning.tasks.data.records import (
    BadSample,
    Inspector,
    attempt,
    fail,
)
from dd_lightning.tasks.data.texts import IGNORED, Text

from .feeds import EncodeConversation, Feed, check_answer, encode_conversation
from .stream import Item, Position, RecordStream

log = logging.getLogger(__name__)
EXACT_TOKENS = 2**22  # see `Feed.exact_samples`
ENCODED_BYTES = 2**17  # of text that goes to the tokenizer at once
TURNS = 32  # the middle of a long document supplies every 32nd sequence, in its "turn"
MAX_AHEAD = 10_000  # documents; only a run of bad ones takes so many to fill a sequence
MANY_UNKNOWN = 0.01  # share of the tokens


class _Document(NamedTuple):
    """A record that was read ahead. Its `ids` are `[n]`, or with labels `[2, n]`."""

    item: Item
    loaded: Any
    ids: np.ndarray
    cuts: Sequence[str] = ()


@dataclass(slots=True)
class _Middle:
    """The middle `ids[start:end]` of a long document, which is spread among later sequences.

    Args:
        serial: the number of records that the feed had passed before this document.
    """

    position: Position
    ids: np.ndarray
    serial: int
    start: int
    end: int
    span: tuple[float, float]  # of the whole document, in epochs


class _SavedMiddle(NamedTuple):
    """A `_Middle` in a feed's state, whose document lies `age` records before the position."""

    turn: int
    age: int
    start: int
    end: int


class TextFeed(Feed):
    """Packs documents back to back into int64 sequences of `length` tokens, dropping no token.

    Only the last sequence of a finite feed is shorter. The sequences from the middle of a long
    document are spread among later sequences.

    A conversation that does not fit begins the next sequence, and is never divided. A sequence with
    a conversation or padding is `[3, length]`: ids, labels and positions within each document.

    Args:
        encoder, chat: tokenize documents and conversations. They are None if the module has no
            tokenizer or no `encode_conversation`, respectively.
        vocabulary: the vocabulary size, or None if it is unknown.
    """

    least_pool = 16 * TURNS  # Fewer would come from a few documents.

    def __init__(
        self,
        stream: RecordStream,
        inspector: Inspector,
        epochs: int | None,
        length: int,
        encoder: DocumentEncoder | None,
        vocabulary: int | None,
        chat: EncodeConversation | None = None,
    ) -> None:
        super().__init__(stream, inspector, epochs)
        self.exact_samples = max(1, EXACT_TOKENS // length)
        self._length = length
        self._encoder = encoder
        self._vocabulary = vocabulary
        self._chat = chat
        self._ahead: deque[_Document] = deque()
        self._offset = 0  # tokens that are used of the document at the position
        self._serial = 0
        self._middles: dict[int, _Middle] = {}  # by their turn, the oldest first
        self._tokens = 0
        self._unknown = 0
        self._has_warned = False

    def take(self) -> np.ndarray | None:
        turn = self.drawn % TURNS
        if self._middles and turn not in self._middles and self._nears_end():
            # The middles belong to this epoch, so they take all turns until they are used up.
            turn = list(self._middles)[self.drawn % len(self._middles)]
        sequence = self._from_middle(turn) if turn in self._middles else self._packed(turn)
        if sequence is not None:
            self.drawn += 1
        return sequence

    def set_aside(self) -> list[np.ndarray]:
        middles = (middle.ids[middle.start : middle.end] for middle in self._middles.values())
        return [ids for rest in middles for ids in rest.astype(np.int64).reshape(-1, self._length)]

    @property
    def epochs_read(self) -> float:
        """Of long documents, only the tokens that were drawn count."""
        unread = [
            (middle.span, (middle.end - middle.start) / middle.ids.shape[-1])
            for middle in self._middles.values()
        ]
        if not self._offset:
            reached = super().epochs_read
        elif self._ahead:
            item, _, ids, _ = self._ahead[0]
            reached = item.span[1]
            unread.append((item.span, 1 - self._offset / ids.shape[-1]))
        else:  # It was restored within a document, which it has not read again yet.
            return 0.0
        return max(
            0.0, reached - sum((after - before) * share for (before, after), share in unread)
        )

    def state(self) -> dict[str, Any]:
        state = {**super().state(), "offset": self._offset, "length": self._length}
        if self._middles:
            state["oldest"] = next(iter(self._middles.values())).position.plain()
            state["middles"] = [
                list(_SavedMiddle(turn, self._serial - middle.serial, middle.start, middle.end))
                for turn, middle in self._middles.items()
            ]
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self._offset = state["offset"]
        self.drawn = self.drawn * state.get("length", self._length) // self._length
        saved = (_SavedMiddle(*values) for values in state.get("middles", ()))
        # After a change of the length, a middle loses what does not fill a sequence.
        by_age = {
            middle.age: middle._replace(end=middle.end - (middle.end - middle.start) % self._length)
            for middle in saved
            if middle.end - middle.start >= self._length
        }
        if not by_age:
            return
        # Read again from the oldest such document, to recover the token ids of every middle.
        self._items = self.stream.items(Position(*state["oldest"]), self._epochs)
        ages = range(max(by_age), -1, -1)
        for age, item in zip(ages, self._items, strict=False):
            if age in by_age:
                turn, _, start, end = by_age[age]
                ids = self._encoded([item])[0].ids
                self._middles[turn] = _Middle(
                    item.position, ids, self._serial - age, start, end, item.span
                )
            if age == 0:  # This is the record at the position, so packing goes on with it.
                self._ahead += self._encoded([item])

    def _waiting(self) -> int:
        return sum(middle.end - middle.start for middle in self._middles.values()) // self._length

    def _move(self, position: Position) -> None:
        super()._move(position)
        self._ahead.clear()
        self._middles.clear()
        self._offset = 0

    def _from_middle(self, turn: int) -> np.ndarray:
        """Take the next sequence from the long document that has this turn."""
        middle = self._middles[turn]
        middle.start += self._length
        if middle.start == middle.end:
            del self._middles[turn]
        self.inspector.account.read["tokens"] += self._length
        return middle.ids[middle.start - self._length : middle.start].astype(np.int64)

    def _packed(self, turn: int) -> np.ndarray | None:
        """Fill a sequence with the next documents. Return None at the end of a finite feed."""
        parts = []
        missing = self._length
        while missing and (self._ahead or self._read_ahead()):
            document = self._ahead[0]
            ids = document.ids
            is_conversation = ids.ndim == 2
            if is_conversation and ids.shape[1] > missing:
                break
            is_usable = self._offset > 0 or self._begin(document)  # a bad one is never begun
            if is_usable:
                parts.append(ids[..., self._offset : self._offset + missing])
                missing -= parts[-1].shape[-1]
                self._offset += parts[-1].shape[-1]
            self._set_middle_aside(document, turn)
            self._advance(document)
        if missing and not self._ahead:
            self._at_end()
        if missing == self._length:
            return None
        self.inspector.account.read["tokens"] += self._length - missing
        needs_padding = missing and self._ahead  # The next conversation did not fit.
        if all(part.ndim == 1 for part in parts) and not needs_padding:
            return np.concatenate(parts, dtype=np.int64)
        padding = np.repeat([[self._encoder.end if self._encoder else 0], [IGNORED]], missing, 1)
        return np.concatenate([with_labels(part) for part in (*parts, padding)], axis=1)

    def _set_middle_aside(self, document: _Document, turn: int) -> None:
        """Keep a long document's whole sequences for later, or it would fill whole batches."""
        item, _, ids, _ = document
        whole_sequences = (ids.shape[-1] - self._offset) // self._length
        if whole_sequences > 1 and self.stream.mixing.is_thorough:
            start = self._offset
            self._offset += whole_sequences * self._length
            self._middles[turn] = _Middle(
                item.position, ids, self._serial, start, self._offset, item.span
            )

    def _advance(self, document: _Document) -> None:
        """Move the position to this document, or past it if it is used up."""
        position = document.item.position
        if self._offset < document.ids.shape[-1]:
            self._position = position
            return
        self._position = position._replace(taken=position.taken + 1)
        self._offset = 0
        self._serial += 1
        self._ahead.popleft()

    def _begin(self, document: _Document) -> bool:
        """Account for a document, and return whether it is good."""
        item, loaded, ids, cuts = document
        if not self._accept(item, loaded):
            return False
        account = self.inspector.account
        name = item.record.name
        account.read["documents"] += 1 if isinstance(loaded.content, str) else 0
        if item.position.epoch >= self.stream.pieces:  # Only the first pass counts cuts.
            return True
        for reason in cuts:
            account.note("cut", reason, name)
        if self._encoder and self._encoder.unknown is not None and isinstance(loaded.content, str):
            self._count_unknown(np.atleast_2d(ids)[0] == self._encoder.unknown, name)
        return True

    def _count_unknown(self, is_unknown: np.ndarray, name: str) -> None:
        if count := int(is_unknown.sum()):
            self.inspector.account.note(
                "cut", "tokens that the tokenizer does not know", name, count
            )
        self._tokens += len(is_unknown)
        self._unknown += count
        if self._unknown > max(100, MANY_UNKNOWN * self._tokens) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "data: %.0f%% of the tokens of %s are unknown to the tokenizer, so their text is "
                "lost: set task.module.tokenizer to one for this language",
                100 * self._unknown / self._tokens,
                self.inspector.source,
            )

    def _nears_end(self) -> bool:
        """Read ahead by one sequence, and return whether the epoch may end within it."""
        tokens = -self._offset
        index = 0
        while tokens < self._length:
            if index == len(self._ahead) and not self._read_ahead():
                return True
            item, _, ids, _ = self._ahead[index]
            if item.position.epoch > self._position.epoch or index > MAX_AHEAD:
                return True
            tokens += ids.shape[-1]
            index += 1
        return False

    def _read_ahead(self) -> bool:
        """Tokenize the next records together, and return whether there were any."""
        items = []
        size = 0
        for item in self._items:
            items.append(item)
            size += item.record.size + 256  # so that empty records count too
            if size >= ENCODED_BYTES:
                break
        self._ahead += self._encoded(items)
        return bool(items)

    def _encoded(self, items: list[Item]) -> list[_Document]:
        """Load and tokenize records. A bad one becomes a document without ids, with its error."""
        loaded = [attempt(item.record.load) for item in items]
        plain = (
            content.content
            for content in loaded
            if isinstance(content, Text) and not content.messages
        )
        texts = [content for content in plain if isinstance(content, str)]
        if texts and self._encoder is None:
            raise SettingError(
                "the data is text, but the LightningModule has no `tokenizer`: give "
                "task.data.tokenizer"
            )
        encoded = iter(self._encoder.arrays(texts) if self._encoder else ())
        documents = []
        for item, content in zip(items, loaded, strict=True):
            try:
                ids, cuts = (
                    fail(content) if isinstance(content, BadSample) else self._ids(content, encoded)
                )
            except BadSample as error:
                documents.append(_Document(item, error, np.empty(0, np.int64)))
            else:
                self._check(ids if ids.ndim == 1 else ids[0], item.record.name)
                documents.append(_Document(item, content, ids, cuts))
        return documents

    def _ids(self, text: Text, encoded: Iterator[np.ndarray]) -> tuple[np.ndarray, list[str]]:
        """Return the ids of a document, and what was cut from it. Raises BadSample."""
        cuts: list[str] = []
        if text.messages:
            if self._chat is None:
                raise SettingError(
                    f"{self.inspector.source} has conversations. They are read from "
                    "task.data.train, for a LightningModule that has `encode_conversation`"
                )
            pair, _, cuts = encode_conversation(self._chat, text.messages)
            if self._encoder and self._encoder.end not in pair[0, -2:]:  # a line end may follow it
                pair = np.append(pair, [[self._encoder.end], [IGNORED]], axis=1)
        elif isinstance(text.content, str):
            return next(encoded), cuts
        elif text.labels is None:
            return text.content.astype(np.int64), cuts
        else:
            pair = np.stack([text.content, text.labels])
        check_answer(pair[1, : self._length])
        if (pair[1, self._length :] != IGNORED).any():
            cuts.append(f"conversation of more than {self._length} tokens")
        return pair[:, : self._length], cuts

    def _check(self, ids: np.ndarray, name: str) -> None:
        if self._vocabulary and len(ids) and not 0 <= ids.min() <= ids.max() < self._vocabulary:
            raise SettingError(
                f"{name} has token ids from {ids.min()} to {ids.max()}, but the model's vocabulary "
                f"has {self._vocabulary}: use the model's own tokenizer; of token files see also "
                "task.data.token_dtype"
            )


def with_labels(ids: np.ndarray, end: int | None = None) -> np.ndarray:
    """Return ids, labels and positions as `[3, n]`, adding the rows that `ids` lacks.

    `ids` is `[n]`, `[2, n]` with labels, or already `[3, n]`. Labels default to the ids.

    Args:
        end: positions begin anew after this id.
    """
    if ids.ndim == 2 and len(ids) == 3:
        return ids
    rows = np.stack([ids, ids]) if ids.ndim == 1 else ids
    places = np.arange(rows.shape[1])
    starts = np.maximum.accumulate(places * (np.roll(rows[0], 1) == end))
    return np.vstack([rows, places - starts])
