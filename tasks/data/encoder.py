"""Wraps a Hugging Face tokenizer to turn whole documents into token ids, for the text tasks.

A tokenizer needs about 100 bytes of memory per character. So a very long document is tokenized in
pieces, which are cut between tokens so that the ids equal those of the whole document.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator
from typing import Any

import numpy as np

from dd_lightning.errors import SettingError

# What ends a document, for a bare tokenizer.json that does not say it.
END_TOKENS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]", "\0")
PIECE = 2**17  # characters of a long document that are tokenized at once
CONTEXT = 256  # characters before a piece that are tokenized with it, and then dropped
_WORD_ENDS_TRIED = 8  # candidates for a cut
_OFFSETS_TRIED = 32  # further candidates, for text without spaces such as Chinese
_WORD_END = re.compile(r"(?<=\w)(?=\W)")


class DocumentEncoder:
    """Tokenizes documents with special tokens, and ends each with the end token.

    It is picklable.

    Attributes:
        end: the id of the token that ends a document.
        vocabulary: the size of the vocabulary.
        unknown: the id of the token for unknown text, or None if there is none.

    Args:
        tokenizer: a tokenizer of `transformers` or `tokenizers`, a hub name, a folder, or the path
            of a tokenizer.json.

    Raises:
        ValueError: the tokenizer cannot be loaded, or has no token that ends a document.
    """

    def __init__(self, tokenizer: Any) -> None:
        if isinstance(tokenizer, str | os.PathLike):
            tokenizer = _load(os.path.expanduser(tokenizer))
        backend = getattr(tokenizer, "backend_tokenizer", tokenizer)
        self._is_fast = hasattr(backend, "encode_batch_fast")
        if self._is_fast:
            # Work on a copy, so that the caller's tokenizer keeps its truncation and padding.
            backend = type(backend).from_str(backend.to_str())
            backend.no_truncation()
            backend.no_padding()
        self.backend = backend
        candidates = [getattr(tokenizer, name, None) for name in ("eos_token_id", "sep_token_id")]
        if self._is_fast:
            candidates += map(backend.token_to_id, END_TOKENS)
        end = next((token for token in candidates if token is not None), None)
        if end is None:
            raise SettingError(
                "the tokenizer has no token that ends a document: give it an eos_token, or one of "
                f"{END_TOKENS[:-1]}"
            )
        self.end: int = end
        self.vocabulary: int = backend.get_vocab_size() if self._is_fast else len(backend)
        unknown = getattr(tokenizer, "unk_token_id", None)
        if unknown is None and self._is_fast:
            unknown = backend.token_to_id(getattr(backend.model, "unk_token", None) or "<unk>")
        # GPT-2 names its end token as the unknown one, although it knows every byte.
        self.unknown: int | None = None if unknown == end else unknown

    def __call__(self, texts: list[str]) -> list[list[int]]:
        if self._is_fast:
            rows = [encoding.ids for encoding in self.backend.encode_batch_fast(texts)]
        else:
            rows = self.backend(texts, verbose=False)["input_ids"]
        for ids in rows:
            if not ids or ids[-1] != self.end:
                ids.append(self.end)
        return rows

    def arrays(self, texts: list[str]) -> list[np.ndarray]:
        """Return each text's token ids as an array. A long text is tokenized in pieces."""
        short = [text for text in texts if len(text) <= 2 * PIECE]
        rows = (np.array(ids, np.int32) for ids in (self(short) if short else ()))
        return [next(rows) if len(text) <= 2 * PIECE else self._encode_long(text) for text in texts]

    def _encode_long(self, text: str) -> np.ndarray:
        """Tokenize a document piece by piece, and add the special tokens around it."""
        prefix, suffix = self._special_tokens()
        parts = itertools.chain([prefix], self._encode_pieces(text), [suffix])
        return np.concatenate([np.array(ids, np.int32) for ids in parts])

    def _special_tokens(self) -> tuple[list[int], list[int]]:
        """Return the ids that stand before and after a document, by tokenizing "a" both ways."""
        plain = self._encode_plain("a")
        wrapped = self(["a"])[0]
        start = next(at for at in range(len(wrapped)) if wrapped[at : at + len(plain)] == plain)
        return wrapped[:start], wrapped[start + len(plain) :]

    def _encode_pieces(self, text: str) -> Iterator[list[int]]:
        """Yield the ids of consecutive pieces of about `PIECE` characters."""
        start = 0
        context = ""
        while start < len(text):
            earliest_end = start + PIECE
            cut = self._find_cut(text, earliest_end)
            end = earliest_end if cut is None else cut
            # Without the context, a tokenizer would mark the piece's first word as a text's first.
            with_context = self._encode_plain(context + text[start:end])
            yield with_context[len(self._encode_plain(context)) :]
            start = end
            context = "" if cut is None else text[end - CONTEXT : end]

    def _find_cut(self, text: str, earliest: int) -> int | None:
        """Return an offset from `earliest` on that no token spans, or None if none is found."""
        word_ends = (
            match.start() for match in _WORD_END.finditer(text, earliest, earliest + PIECE)
        )
        candidates = (
            *itertools.islice(word_ends, _WORD_ENDS_TRIED),
            *range(earliest, earliest + _OFFSETS_TRIED),
        )
        return next((at for at in candidates if self._is_token_boundary(text, at)), None)

    def _is_token_boundary(self, text: str, at: int) -> bool:
        """Return whether the tokens before an offset stay the same when the text goes on."""
        before = self._encode_plain(text[at - CONTEXT : at])
        continued = self._encode_plain(text[at - CONTEXT : at + CONTEXT])
        return continued[: len(before)] == before

    def _encode_plain(self, text: str) -> list[int]:
        """Return a text's ids without special tokens."""
        if self._is_fast:
            return list(self.backend.encode_batch_fast([text], add_special_tokens=False)[0].ids)
        return list(self.backend(text, add_special_tokens=False, verbose=False)["input_ids"])


def _load(name: str) -> Any:
    try:
        if os.path.isfile(name) or name.endswith(".json"):
            from tokenizers import Tokenizer

            return Tokenizer.from_file(name)
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(name, trust_remote_code=False)
    except ImportError as error:
        raise SettingError(
            f"task.data.tokenizer={name} needs the package {error.name}, which is missing: "
            "pip install 'dd-lightning[hf]'"
        ) from error
    except Exception as error:  # `tokenizers` raises Exception itself
        raise SettingError(
            f"task.data.tokenizer is {name!r}, which cannot be loaded ({error}); allowed: a name "
            "on the Hugging Face hub, a folder or a tokenizer.json"
        ) from error
