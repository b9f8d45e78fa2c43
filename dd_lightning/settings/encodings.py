"""The encoding of a user's file: what its byte order mark says, or else what the caller expects."""

from __future__ import annotations

import codecs

UTF8 = "utf-8"
# UTF-32's marks come first, since one of them begins like UTF-16's.
MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: UTF8,
}


def encoding_of(head: bytes, unmarked: str = UTF8) -> str:
    """Return the encoding of a text that begins with `head`."""
    return next((name for mark, name in MARKS.items() if head.startswith(mark)), unmarked)
