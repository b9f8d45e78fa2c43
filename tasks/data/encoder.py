"""A Hugging Face tokenizer as a function from documents to their ids."""

from __future__ import annotations

import os
from typing import Any

from dd_lightning.errors import SettingError

# What ends a document, for a bare tokenizer.json that does not say it.
END_TOKENS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]", "\0")


class DocumentEncoder:
    """Gives each document's ids with the tokenizer's own marks, and an end mark last; picklable.

    Args:
        tokenizer: one of `transformers` or of `tokenizers`; or its name on the hub, its folder, or
            a tokenizer.json.

    Raises:
        ValueError: it cannot be loaded, or has no token that ends a document.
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
        ends = [getattr(tokenizer, name, None) for name in ("eos_token_id", "sep_token_id")]
        ends += [backend.token_to_id(token) for token in END_TOKENS if self._is_fast]
        if (end := next((one for one in ends if one is not None), None)) is None:
            raise SettingError(
                "the tokenizer has no token that ends a document: give it an eos_token, or one of "
                f"{END_TOKENS[:-1]}"
            )
        self.end: int = end
        self.vocabulary: int = backend.get_vocab_size() if self._is_fast else len(backend)

    def __call__(self, texts: list[str]) -> list[list[int]]:
        if self._is_fast:
            rows = [encoding.ids for encoding in self.backend.encode_batch_fast(texts)]
        else:
            rows = self.backend(texts, verbose=False)["input_ids"]
        for ids in rows:
            if ids[-1:] != [self.end]:
                ids.append(self.end)
        return rows


def _load(name: str) -> Any:
    try:
        if os.path.isfile(name) or name.endswith(".json"):
            from tokenizers import Tokenizer

            return Tokenizer.from_file(name)
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(name)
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
