"""Decodes rows of data into documents, conversations or token ids."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dd_lightning.records.data_account import Account
from dd_lightning.settings.encodings import UTF8

from .conversations import (
    BESIDE_TURNS,
    Messages,
    check_question,
    conversation_columns,
    image_parts,
    in_lower_case,
    is_turns,
    read_messages,
    spellings,
    text_of,
)
from .encodings import decode_text
from .files import File
from .formats.by_suffix import text_by_suffix
from .formats.choice import choose
from .formats.plain import PASSAGE_BYTES
from .formats.reading import Reading, Row
from .formats.table import PLAIN, TEXT, TOKENS, format_of
from .records import (
    SPLIT,
    BadSample,
    Chunks,
    Unfit,
    UnfitFile,
    Unused,
    check_split,
)

CHUNK_BYTES = 2**23
IGNORED = -100  # a label that counts in no loss
ID_COLUMNS = ("input_ids", "token_ids", "tokens")
_MASKS = ("completion_mask", "assistant_masks", "loss_mask")  # 0 where a token has no loss
_IMAGES = ("image", "images")


class Text(NamedTuple):
    """A document: its text or its token ids.

    Args:
        messages: the turns if the document is a conversation, or else None.
        labels: the token ids, with `IGNORED` in place of those that have no loss. It is None
            unless a pre-tokenized row excludes some tokens from the loss.
    """

    content: str | np.ndarray
    repaired: tuple[str, ...] = ()
    messages: Messages | None = None
    labels: np.ndarray | None = None


@dataclass(frozen=True, slots=True)
class TextFormats:
    """Chooses and opens the files of a text source; its records load as `Text`.

    Args:
        field: the column or key that holds the text, a conversation or token ids. Rows without a
            `text` are also searched for the usual names of the latter two.
        token_dtype: the dtype of token files that declare none. If None, it is inferred from
            `vocabulary` and the ids.
        passage_bytes: a file of plain text is one document, or several of at most this size.
        vocabulary: the vocabulary size, or 0 if it is unknown.
        encoding: of text without a byte order mark, as `check_encoding` names it.
    """

    field: str = "text"
    token_dtype: str | None = None
    passage_bytes: int = PASSAGE_BYTES
    vocabulary: int = 0
    encoding: str = UTF8

    def select(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Return the files that hold the text; see `choose`."""
        return choose(files, TEXT, self, setting, account)

    def select_by_suffix(self, files: Sequence[File], setting: str, account: Account) -> list[File]:
        """Select files by their suffixes, or with `select` if that finds none."""
        notes = Account()
        if selected := text_by_suffix(files, self.field, setting, notes):
            account.add(notes)
        return selected or self.select(files, setting, account)

    def __call__(self, file: File) -> AbstractContextManager[Chunks]:
        file_format = format_of(file, TEXT) or PLAIN
        decoders: dict[Any, Callable[[Any], Text]] = {PLAIN: _from_plain, TOKENS: Text}
        decode = decoders.get(file_format) or partial(self._from_row, file)
        options = (
            CHUNK_BYTES,
            self.passage_bytes,
            self.token_dtype,
            self.vocabulary,
            self.encoding,
        )
        return file_format.open(file, Reading(decode, self._columns, None, *options))

    def _main_column(self, names: Collection[str]) -> str | None:
        """Return the column of the text or of token ids, as spelled; None for a conversation."""
        if self.field in names:
            return self.field
        spelled = spellings(names)
        if self.field.lower() in spelled:
            return spelled[self.field.lower()]
        if self.field != "text" or conversation_columns(names):
            return None
        return next((spelled[name] for name in ID_COLUMNS if name in spelled), None)

    def _columns(self, names: Sequence[str]) -> list[str]:
        """Select the columns to fetch from a table. Raises UnfitFile if none holds the text."""
        if main := self._main_column(names):
            companions = ("labels", "attention_mask", *_MASKS, *BESIDE_TURNS)
            wanted = [main] if main == "text" else [main, *companions]
        elif self.field == "text" and (wanted := conversation_columns(names)):
            wanted += _IMAGES
        else:
            raise UnfitFile(
                f"no column {self.field!r}",
                f"it has the columns {', '.join(names)}: name the one with the text as "
                "task.data.text_field",
            )
        spelled = spellings(names)
        as_spelled = (spelled.get(name, name) for name in (*wanted, SPLIT))
        return [name for name in dict.fromkeys(as_spelled) if name in names]

    def _from_row(self, file: File, row: Row) -> Text:
        main = self._main_column(row)
        if main is None and not (self.field == "text" and conversation_columns(row)):
            keys = list(row)[:10] or "none"
            raise Unfit(f"no key {self.field!r}", f"task.data.text_field; its keys: {keys}")
        cell: Any = None if main is None else row[main]
        row = in_lower_case(row)
        check_split(file, row.get(SPLIT))
        if main is None or is_turns(cell):
            return _from_conversation(row if main is None else row | {"messages": cell})
        if isinstance(cell, list | np.ndarray):
            return _from_ids(cell, row)
        return _from_value(decode_text(cell, self.encoding) if isinstance(cell, bytes) else cell)


def _from_conversation(row: Row) -> Text:
    messages = read_messages(row)
    if image_parts(messages) or any(map(row.get, _IMAGES)):
        raise BadSample("a conversation about images", "train on it with task=vlm")
    check_question(messages)
    return Text("\n".join(map(text_of, messages)), messages=messages)


def _from_ids(cell: Any, row: Row) -> Text:
    """Make a `Text` of a pre-tokenized row, dropping its padding and keeping its labels."""
    if not len(cell):
        raise Unused("empty")
    ids = _integers(cell)
    if ids is None:
        raise Unfit("no string", "a list, but neither of turns nor of token ids")

    def per_token(column: str, default: np.ndarray) -> np.ndarray:
        """Return a column that has one integer for each token, or else `default`."""
        values = _integers(row.get(column))
        return values if values is not None and values.shape == ids.shape else default

    ones = np.ones_like(ids)
    is_real = per_token("attention_mask", ones) != 0
    has_loss = per_token("labels", ids) != IGNORED
    for name in _MASKS:
        has_loss &= per_token(name, ones) != 0
    labels = None if has_loss[is_real].all() else np.where(has_loss, ids, IGNORED)[is_real]
    return Text(ids[is_real], labels=labels)


def _integers(cell: Any) -> np.ndarray | None:
    try:
        array = np.asarray(cell)
    except ValueError:  # ragged
        return None
    return array.astype(np.int64) if array.ndim == 1 and array.dtype.kind in "iub" else None


def _from_plain(content: bytes) -> Text:
    return _from_value(decode_text(content))


def _from_value(value: object) -> Text:
    if value is None:
        raise BadSample("empty")
    if not isinstance(value, str):
        what = "task.data.text_field must name text, a conversation or token ids"
        raise BadSample("no string", f"a {type(value).__name__}: {what}")
    if not value or value.isspace():  # a third of WikiText's rows
        raise Unused("empty")
    return Text(value)
