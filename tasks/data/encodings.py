"""Turns bytes into text. A byte order mark names the encoding, or else `task.data.encoding`."""

from __future__ import annotations

import codecs
import itertools
from collections.abc import Iterator

from dd_lightning.errors import SettingError
from dd_lightning.settings.encodings import UTF8, encoding_of

from .records import BadSample

FIX = "save it as UTF-8, or name its encoding, as in +task.data.encoding=cp1252 or shift_jis"
# This error handler keeps a stream going, and leaves a character that makes its sample a bad one.
SPOIL = "dd_lightning.spoil"
codecs.register_error(SPOIL, lambda error: ("\udcff", error.end))  # type: ignore[attr-defined]


def check_encoding(encoding: str) -> str:
    """Return the encoding's usual name. Raises SettingError."""
    try:
        "a".encode(encoding)
    except (LookupError, TypeError) as error:
        raise SettingError(
            f"task.data.encoding is {encoding!r}; allowed: one of Python's text encodings, such as "
            "utf-8, cp1252, shift_jis or utf-16-le."
        ) from error
    name = codecs.lookup(encoding).name
    # The marks are always heeded, so these names are left for files that have none.
    return {"utf-8-sig": UTF8, "utf-16": "utf-16-le", "utf-32": "utf-32-le"}.get(name, name)


def as_utf8(blocks: Iterator[bytes], setting: str) -> Iterator[bytes]:
    """Return a file's blocks in UTF-8. What is invalid in the file is invalid in the result."""
    first = next(blocks, b"")
    blocks = itertools.chain([first], blocks)
    if (encoding := encoding_of(first, setting)) == UTF8:
        return blocks
    texts = codecs.iterdecode(blocks, encoding, SPOIL)
    return (text.encode(errors="surrogateescape") for text in texts)


def decode_text(content: bytes, setting: str = UTF8) -> str:
    """Return the text with `\\n` line ends and no byte order mark. Raises BadSample."""
    text = content.decode(encoding_of(content, setting), SPOIL).removeprefix("\ufeff")
    check_text(text)
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def check_text(text: str) -> None:
    """Raise BadSample if the text was decoded from bytes of another encoding, or of no text."""
    if text.count("\0") > max(1, len(text) // 16):  # UTF-16 without a mark is often valid UTF-8
        raise BadSample("binary, no text", f"if it is text, {FIX}")
    try:
        text.encode()
    except UnicodeEncodeError as error:
        before = text[max(0, error.start - 20) : error.start]
        raise BadSample("wrong encoding", f"after {before!r}; {FIX}") from None
