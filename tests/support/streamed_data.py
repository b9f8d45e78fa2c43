"""Small data sets in the layouts that people have, and a stand-in for the Trainer of a stream."""

from __future__ import annotations

import gzip
import io
import itertools
import json
import random
import tarfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
import zstandard
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

WORDS = ["the", "of", "and", "a", "to", "in", "river", "house", "garden", "morning", "winter"]
END = 0
FIRST_NUMBER = len(WORDS) + 2  # id of the word "0"; 1 is the unknown word


def word_tokenizer(numbers: int = 3000) -> Tokenizer:
    """A token for each word and each number."""
    tokens = ["<|endoftext|>", "?", *WORDS, *map(str, range(numbers))]
    tokenizer = Tokenizer(models.WordLevel({token: i for i, token in enumerate(tokens)}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return tokenizer


def document(number: int) -> str:
    """Its number, and 3 to 20 words."""
    draw = random.Random(number)
    return " ".join([str(number), *draw.choices(WORDS, k=draw.randint(3, 20))])


def put(path: Path, content: bytes | str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def write_texts(path: Path, texts, field: str = "text") -> Path:
    """In the format that the name says."""
    rows, name = [{field: text, "url": "a page"} for text in texts], path.name
    if name.endswith(".parquet"):
        path.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=70)
        return path
    lines = [row[field] if ".txt" in name else json.dumps(row) for row in rows]
    content = "".join(line + "\n" for line in lines).encode()
    pack = {".gz": gzip.compress, ".zst": zstandard.compress}.get(path.suffix, bytes)
    return put(path, pack(content))


def write_rows(path: Path, rows, group: int | None = None) -> Path:
    """As Parquet, an Arrow stream, an indented JSON array or JSON lines, by the name."""
    rows = list(rows)
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), put(path, ""), row_group_size=group)
    elif path.suffix == ".arrow":
        table = pa.Table.from_pylist(rows)
        with pa.ipc.new_stream(put(path, ""), table.schema) as writer:
            writer.write_table(table, group)
    elif path.suffix == ".json":
        put(path, json.dumps(rows, indent=1))
    else:
        lines = "".join(json.dumps(row) + "\n" for row in rows).encode()
        put(path, gzip.compress(lines) if path.suffix == ".gz" else lines)
    return path


def swatch(number: int) -> bytes:
    """An image of one colour, which `swatches_in` tells again."""
    return encoded(Image.new("RGB", (2, 2), (number % 256, number // 256, 0)), "BMP")


def swatches_in(batch) -> list[int]:
    red, green, blue = batch.get("pixel_values", torch.empty(0, 3, 1, 1))[:, :, 0, 0].T * 255
    return ((red - blue).round() + 256 * (green - blue).round()).int().tolist()


def photo(seed: int, size=(12, 8)) -> Image.Image:
    pixels = np.random.default_rng(seed).integers(0, 256, (2, 3, 3), dtype=np.uint8)
    return Image.fromarray(pixels).resize(size, Image.Resampling.BICUBIC)


def encoded(image: Image.Image, form: str = "JPEG", **options) -> bytes:
    out = io.BytesIO()
    image.save(out, form, **options)
    return out.getvalue()


def pair(number: int, **changed) -> tuple[str, dict[str, bytes]]:
    """A sample as img2dataset writes it; a field of None is left out."""
    fields = {"jpg": encoded(photo(number)), "json": b"{}", "txt": document(number).encode()}
    return f"{number:09d}", {k: v for k, v in {**fields, **changed}.items() if v is not None}


def tar_of(samples) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for key, fields in samples:
            for suffix, content in fields.items():
                member = tarfile.TarInfo(f"{key}.{suffix}")
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
    return out.getvalue()


class Model:
    """What the streaming DataModules ask of a LightningModule."""

    tokenizer = word_tokenizer()
    vocab_size = tokenizer.get_vocab_size()

    def image_transform(self, train: bool):
        def transform(image):
            pixels = torch.from_numpy(np.array(image.resize((4, 4)))).permute(2, 0, 1) / 255
            return pixels + torch.rand(()) if train else pixels

        return transform

    def encode_caption(self, text: str):
        ids = self.tokenizer.encode(text).ids
        return torch.tensor((ids + [END] * 16)[:16]), len(ids) > 16

    def encode_conversation(self, messages):
        """An image is the id 1, and an answer ends in the end mark."""
        ids, labels = [], []
        for one in messages:
            own = self.tokenizer.encode(" ".join(p.get("text", "?") for p in one["content"])).ids
            ids += own + [END] if one["role"] == "assistant" else own
            labels += own + [END] if one["role"] == "assistant" else [-100] * len(own)
        return ids, labels, ids.count(1), False


def attached(data, folder: Path, rank: int = 0, ranks: int = 1):
    """The DataModule as it is in a Trainer that trains."""
    data.trainer = SimpleNamespace(
        lightning_module=Model(), global_rank=rank, world_size=ranks, training=True,
        default_root_dir=str(folder),
    )  # fmt: skip
    return data


def train(data, count: int) -> list[dict]:
    """The next batches, drawn as Lightning draws them: one ahead."""
    batches = itertools.pairwise(data.train_dataloader())
    return [data.on_after_batch_transfer(one, 0) for one, _ in itertools.islice(batches, count)]


def numbers_in(batches) -> list[int]:
    """The numbers of the documents that begin in these batches."""
    ids = torch.cat([batch["input_ids"].flatten() for batch in batches])
    return (ids[ids >= FIRST_NUMBER] - FIRST_NUMBER).tolist()


def one_epoch(data, count: int) -> list[int]:
    """The numbers that come within `count` batches before the first comes again."""
    numbers = numbers_in(train(data, count))
    once = list(dict.fromkeys(numbers))
    assert numbers[: len(once)] == once and len(numbers) > len(once), "not one epoch after another"
    return once
