"""What a token of the text task is: a byte, a byte pair merged by the package `tokenizers`, or
whatever a tokenizer of Hugging Face makes.

Byte pairs are learned from the training text alone. Text goes through the package as Latin-1, one
character a byte, so that every text of any encoding comes back as it was. Their
file is in the byte-level form of GPT-2, so that `transformers` reads it too.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dd_lightning.errors import SettingError

KINDS = ("bytes", "bpe", "none")  # any other is Hugging Face's
END = b"\0"  # of a document
BYTES = 256  # vocabulary of "bytes"; the first tokens of "bpe"
MAX_VOCABULARY = 2**16  # tokens are stored in 16 bits
FILE = "tokenizer.json"  # in the prepared folder
# As in GPT-2, of bytes: a space belongs to the word after it; letters, digits and others apart.
WORDS = r" ?[A-Za-z\x80-\xff]+| ?[0-9]+| ?[^ \t\r\nA-Za-z0-9\x80-\xff]+|[ \t\r\n]+"


def check_vocabulary(kind: str, vocabulary: int) -> None:
    """Raise ValueError unless tokenizer `kind` can have so many tokens."""
    if not kind or not isinstance(kind, str):
        raise SettingError(
            f"task.data.tokenizer is {kind!r}, allowed are {KINDS}, a name on the Hugging Face "
            "hub, a folder or a tokenizer.json"
        )
    if isinstance(vocabulary, bool) or not isinstance(vocabulary, int):
        raise SettingError(f"task.data.vocabulary is {vocabulary!r}, allowed are integers")
    if kind == "bytes" and vocabulary != BYTES:
        raise SettingError(
            f"task.data.vocabulary is {vocabulary} with task.data.tokenizer=bytes: a byte has "
            f"{BYTES} values; for another vocabulary use tokenizer=bpe"
        )
    if kind == "bpe" and not BYTES < vocabulary <= MAX_VOCABULARY:
        raise SettingError(
            f"task.data.vocabulary is {vocabulary} with task.data.tokenizer=bpe, allowed are "
            f"{BYTES + 1}..{MAX_VOCABULARY}, as task.data.vocabulary=1024"
        )


def versions(kind: str) -> dict[str, str]:
    """What else decides the tokens.

    Raises:
        ValueError: tokenizers is missing.
    """
    if kind in ("bytes", "none"):
        return {}
    file = Path(kind, FILE) if Path(kind).is_dir() else Path(kind)
    is_local = kind not in KINDS and file.is_file()
    own = {FILE: hashlib.sha256(file.read_bytes()).hexdigest()} if is_local else {}
    try:
        return {"tokenizers": importlib.metadata.version("tokenizers"), **own}
    except importlib.metadata.PackageNotFoundError as error:
        raise SettingError(
            f"task.data.tokenizer={kind} needs the package tokenizers, which is missing: "
            "pip install 'dd-lightning[text]'"
        ) from error


class ByteTokenizer:
    """A token is a byte."""

    dtype = np.dtype("u1")

    def encode(self, text: bytes) -> np.ndarray:
        """Tokens of `text`, `[tokens]`."""
        return np.frombuffer(text, dtype=self.dtype)

    def encode_document(self, text: bytes) -> np.ndarray:
        """The same, and the end of a document."""
        return self.encode(text + END)

    def num_bytes(self, tokens: np.ndarray) -> int:
        """Bytes that the tokens stand for."""
        return len(tokens)


@dataclass(frozen=True, slots=True)
class BytePairTokenizer:
    """Tokens of one byte or more; the first 256 are the bytes themselves."""

    model: Any  # tokenizers.Tokenizer
    dtype = np.dtype("<u2")

    @classmethod
    def learn(cls, texts: Iterable[bytes], vocabulary: int) -> BytePairTokenizer:
        """Merge the most frequent pairs of `texts`, ties by their numbers: always the same.

        Raises:
            ValueError: the texts have too few pairs for so many tokens.
        """
        from tokenizers import Regex, Tokenizer, models, pre_tokenizers, trainers

        model = Tokenizer(models.BPE())
        model.pre_tokenizer = pre_tokenizers.Split(Regex(WORDS), "isolated")
        alphabet = [chr(byte) for byte in range(BYTES)]
        trainer = trainers.BpeTrainer(
            vocab_size=vocabulary, initial_alphabet=alphabet, show_progress=False
        )
        model.train_from_iterator((text.decode("latin-1") for text in texts), trainer)
        if (found := model.get_vocab_size()) != vocabulary:
            raise SettingError(
                f"task.data.vocabulary is {vocabulary}, but the training text gives only {found} "
                f"tokens: set task.data.vocabulary={found} or add text"
            )
        return cls(model)

    @classmethod
    def load(cls, folder: Path) -> BytePairTokenizer:
        """Of a prepared folder."""
        from tokenizers import Tokenizer

        stored = json.loads((folder / FILE).read_text(encoding="utf-8"))
        if stored["decoder"] is not None:  # else its bytes are spelled in Latin-1 already
            _respell(stored["model"], {shown: byte for byte, shown in _BYTE_LEVEL.items()})
            stored |= {"pre_tokenizer": _split(WORDS), "decoder": None}
        return cls(Tokenizer.from_str(json.dumps(stored)))

    def save(self, folder: Path) -> None:
        """Write `tokenizer.json`, which `load`, the package and `transformers` read."""
        stored = json.loads(self.model.to_str())
        _respell(stored["model"], _BYTE_LEVEL)
        level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False}
        level["use_regex"] = False
        steps = [_split(WORDS.replace(r"\x80-\xff", r"\x{80}-\x{10ffff}")), level]
        stored |= {"pre_tokenizer": {"type": "Sequence", "pretokenizers": steps}, "decoder": level}
        text = json.dumps(stored, indent=1, ensure_ascii=False)
        (folder / FILE).write_text(text + "\n", encoding="utf-8")

    def encode_document(self, text: bytes) -> np.ndarray:
        """`encode`, and the end of a document."""
        return np.append(self.encode(text), self.encode(END))

    def encode(self, text: bytes) -> np.ndarray:
        """Tokens of `text`, `[tokens]`."""
        ids = self.model.encode(text.decode("latin-1"), add_special_tokens=False).ids
        return np.array(ids, dtype=self.dtype)

    def num_bytes(self, tokens: np.ndarray) -> int:
        """Bytes that the tokens stand for."""
        return sum(len(self.model.id_to_token(token)) for token in tokens.tolist())


class HubTokenizer:
    """A tokenizer of Hugging Face; see `DocumentEncoder` for `name`.

    Raises:
        ValueError: it cannot be loaded, or has more tokens than `vocabulary`.
    """

    def __init__(self, name: str, vocabulary: int) -> None:
        from dd_lightning.tasks.data.encoder import DocumentEncoder

        self._encoder, self.dtype = DocumentEncoder(name), dtype_of(name, vocabulary)
        if self._encoder.vocabulary > vocabulary:
            raise SettingError(
                f"task.data.vocabulary is {vocabulary}, but task.data.tokenizer={name} has more "
                f"tokens: set task.data.vocabulary={self._encoder.vocabulary}"
            )
        self._lengths: np.ndarray | None = None

    def save(self, folder: Path) -> None:
        """Write `tokenizer.json`."""
        (folder / FILE).write_text(self._encoder.backend.to_str(), encoding="utf-8")

    def encode(self, text: bytes) -> np.ndarray:
        """Tokens of `text`, `[tokens]`."""
        found = self._encoder.backend.encode(
            text.decode(errors="replace"), add_special_tokens=False
        )
        return np.array(found.ids, dtype=self.dtype)

    def encode_document(self, text: bytes) -> np.ndarray:
        """The same, with the tokenizer's marks around a document."""
        return np.array(self._encoder([text.decode(errors="replace")])[0], dtype=self.dtype)

    def num_bytes(self, tokens: np.ndarray) -> int:
        """Bytes that the tokens stand for."""
        if self._lengths is None:
            self._lengths = _lengths(json.loads(self._encoder.backend.to_str()))
        return int(self._lengths[tokens].sum())


class NoTokenizer:
    """Of token files whose tokenizer is not known."""

    def __init__(self, vocabulary: int) -> None:
        self.dtype = dtype_of("none", vocabulary)

    def encode_document(self, text: bytes) -> np.ndarray:
        """Raises ValueError."""
        raise SettingError("task.data.tokenizer=none is for token files, but the data holds text")


AnyTokenizer = ByteTokenizer | BytePairTokenizer | HubTokenizer | NoTokenizer


def load_tokenizer(kind: str, vocabulary: int, folder: Path) -> BytePairTokenizer | HubTokenizer:
    """That of a prepared folder, of any kind but "bytes". Raises ValueError for "none"."""
    if kind == "none":
        raise SettingError("task.data.tokenizer is none: the model was not told how to read text")
    return BytePairTokenizer.load(folder) if kind == "bpe" else HubTokenizer(kind, vocabulary)


def dtype_of(kind: str, vocabulary: int) -> np.dtype[Any]:
    """Of the tokens in the shards."""
    return np.dtype("u1" if kind == "bytes" else "<u2" if vocabulary <= MAX_VOCABULARY else "<u4")


def token_bytes(folder: Path, vocabulary: int = 0) -> np.ndarray:
    """How many bytes each token of a prepared folder's tokenizer stands for, `[vocabulary]`."""
    lengths = _lengths(json.loads((folder / FILE).read_text(encoding="utf-8")))
    return np.pad(lengths, (0, max(0, vocabulary - len(lengths))), constant_values=1)


def _lengths(stored: dict[str, Any]) -> np.ndarray:
    """Exact of byte-level tokenizers; of others, as their tokens are spelled. A mark is a byte."""
    tokens = stored["model"]["vocab"]
    if isinstance(tokens, list):  # of a unigram model: pairs of a token and its score
        tokens = {token: number for number, (token, _) in enumerate(tokens)}
    is_byte_level = "ByteLevel" in str(stored["decoder"]) or stored["pre_tokenizer"] == _split(
        WORDS
    )
    marks = [added["id"] for added in stored["added_tokens"]]
    lengths = np.ones(max([*tokens.values(), *marks]) + 1, dtype=np.int64)
    for token, number in tokens.items():
        plain = token if is_byte_level else re.sub(r"\u2581|^<0x..>$", " ", token).encode()
        lengths[number] = len(plain)
    lengths[marks] = 1
    return lengths


def _split(pattern: str) -> dict[str, Any]:
    return {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}


def _respell(model: dict[str, Any], table: dict[int, int]) -> None:
    model["vocab"] = {token.translate(table): number for token, number in model["vocab"].items()}
    model["merges"] = [[half.translate(table) for half in pair] for pair in model["merges"]]


# The byte-level form spells the bytes that are not visible as the characters from 256 on.
_INVISIBLE = [byte for byte in range(BYTES) if byte <= 32 or 127 <= byte <= 160 or byte == 173]
_BYTE_LEVEL = {byte: BYTES + number for number, byte in enumerate(_INVISIBLE)}
