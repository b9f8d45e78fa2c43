"""Streamed data below `streams/`, read by a Trainer that can stop and resume."""

import gzip
import json
import tarfile
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

from dd_lightning.tasks import streaming

SAVED_AT, STEPS = 5, 30  # which is beyond the first epoch of the images
NUMBERS = 200
TEXT = {"sequence_length": 8}
MIXTURE = {"streams/jsonl": 2, "streams/parquet": 1}
STREAMS = {
    "jsonl": ("TextStreamDataModule", "streams/jsonl", TEXT),
    "parquet": ("TextStreamDataModule", "streams/parquet", TEXT),
    "tokens": ("TextStreamDataModule", "streams/tokens", TEXT | {"token_dtype": "uint16"}),
    "mixture": ("TextStreamDataModule", MIXTURE, TEXT | {"num_workers": 2}),
    "tars": ("CaptionStreamDataModule", "streams/tars", {}),
    "table": ("CaptionStreamDataModule", "streams/captions.tsv", {}),
    "classes": ("ClassStreamDataModule", "streams/classes", {}),
}


class Reader(pl.LightningModule):
    """Keeps the batches that it is given."""

    vocab_size = NUMBERS + 1

    def __init__(self):
        super().__init__()
        self.weight, self.batches = torch.nn.Parameter(torch.zeros(())), []
        words = {str(number): number for number in range(NUMBERS)} | {"<|endoftext|>": NUMBERS}
        self.tokenizer = Tokenizer(models.WordLevel(words, "0"))
        self.tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()

    def image_transform(self, train):
        return lambda image: torch.tensor(np.array(image)).permute(2, 0, 1) + torch.rand(())

    def encode_caption(self, text):
        return torch.tensor([int(text)]), False

    def training_step(self, batch, _):
        self.batches.append({name: value.tolist() for name, value in batch.items()})
        return self.weight * 0

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def read(name, steps, checkpoint=None):
    """The Trainer that has read the stream up to this step."""
    kind, source, own = STREAMS[name]
    shared = {"batch_size": 2, "shuffle_buffer": 8, "data_slot": 1, "num_data_slots": 2}
    trainer = pl.Trainer(accelerator="cpu", max_steps=steps, barebones=True, default_root_dir=name)
    trainer.fit(Reader(), getattr(streaming, kind)(source, **shared, **own), ckpt_path=checkpoint)
    return trainer


def write_files():
    for folder in ("jsonl", "parquet", "tokens", "tars", "classes/even", "classes/odd", "words"):
        Path("streams", folder).mkdir(parents=True)
    table = ["filepath\ttitle"]
    for part in range(3):
        numbers = range(part, NUMBERS, 3)
        rows = [{"text": f"{number} " * (2 + number % 9)} for number in numbers]
        lines = "\n".join(map(json.dumps, rows)).encode()
        Path(f"streams/jsonl/{part}.jsonl.gz").write_bytes(gzip.compress(lines))
        pq.write_table(pa.Table.from_pylist(rows), f"streams/parquet/{part}.parquet", 20)
        np.repeat(np.array(numbers, np.uint16), 701).tofile(f"streams/tokens/{part}.bin")
        with tarfile.open(f"streams/tars/{part}.tar", "w") as tar:
            for number in numbers[:25]:
                image = f"classes/{'odd' if number % 2 else 'even'}/{number}.png"
                Image.new("RGB", (1, 1), (number, 0, 0)).save(f"streams/{image}")
                Path(f"streams/words/{number}.txt").write_text(str(number))
                tar.add(f"streams/{image}", f"{number}.png")
                tar.add(f"streams/words/{number}.txt", f"{number}.txt")
                table.append(f"{image}\t{number}")
    Path("streams/captions.tsv").write_text("\n".join(table))


def record():
    """Of each stream a checkpoint, and the batches that follow it without an interruption."""
    write_files()
    for name in STREAMS:
        read(name, SAVED_AT).save_checkpoint(f"streams/{name}.ckpt")
        following = read(name, STEPS).lightning_module.batches[SAVED_AT:]
        Path(f"streams/{name}.json").write_text(json.dumps(following))
