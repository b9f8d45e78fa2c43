"""A Hugging Face tokenizer as a function from documents to their ids."""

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
PIECE = 2**17  # characters that are tokenized at once: a tokenizer takes 100 bytes for each
CONTEXT = 256  # characters before a piece, with which it is tokenized as within its text
_WORD_END = re.compile(r"(?<=\w)(?=\W)")


class DocumentEncoder:
    """Tokenizes documents with special tokens, and ends each with the end token.

    It is picklable.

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
        if self._is_fast:  # a copy: the owner's may truncate or pad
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
            if ids[-1:] != [self.end]:
                ids.append(self.end)
        return rows

    def arrays(self, texts: list[str]) -> list[np.ndarray]:
        """Return each text's token ids as an array. A long text is tokenized in pieces."""
        short = [text for text in texts if len(text) <= 2 * PIECE]
        rows = (np.array(ids, np.int32) for ids in (self(short) if short else ()))
        return [next(rows) if len(text) <= 2 * PIECE else self._long(text) for text in texts]

    def _long(self, text: str) -> np.ndarray:
        # A probe shows which special tokens come before and after a document's own.
        bare = self._bare("a")
        marked = self(["a"])[0]
        start = next(at for at in range(len(marked)) if marked[at : at + len(bare)] == bare)
        before = marked[:start]
        after = marked[start + len(bare) :]
        parts = itertools.chain([before], self._pieces(text), [after])
        return np.concatenate([np.array(ids, np.int32) for ids in parts])

    def _pieces(self, text: str) -> Iterator[list[int]]:
        """Split a text where no token spans the cut, so that the pieces give the same ids."""
        start = 0
        context = ""
        while start < len(text):
            near = start + PIECE
            word_ends = (found.start() for found in _WORD_END.finditer(text, near, near + PIECE))
            # Text without spaces, such as Chinese, may have no end of a word nearby.
            places = (*itertools.islice(word_ends, 8), *range(near, near + 32))
            cut = next((at for at in places if self._is_border(text, at)), None)
            end = near if cut is None else cut
            # Without the context, a tokenizer would mark the piece's first word as a text's first.
            with_context = self._bare(context + text[start:end])
            yield with_context[len(self._bare(context)) :]
            start = end
            context = "" if cut is None else text[end - CONTEXT : end]

    def _is_border(self, text: str, at: int) -> bool:
        """Return whether the tokens before a place stay the same when the text goes on."""
        before = self._bare(text[at - CONTEXT : at])
        return self._bare(text[at - CONTEXT : at + CONTEXT])[: len(before)] == before

    def _bare(self, text: str) -> list[int]:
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
