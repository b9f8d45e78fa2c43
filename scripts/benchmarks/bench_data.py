"""The streaming loaders on small and large data, and beside the bare tokenizer and webdataset.

python bench_data.py [--megabytes 100 1000] [--images 1000 10000] [--tokenizer gpt2]

Text is the documentation of the installed packages, repeated, in one parquet and one jsonl file;
images are JPEGs of 256 pixels in tars of 1,000. Each start is measured in a process of its own,
after its imports. Rates are by the CPU time of one thread, batch by batch in turns with the peer.
"""

from __future__ import annotations

import argparse
import io
import itertools
import json
import multiprocessing
import os
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
import webdataset as wds
from PIL import Image
from tokenizers import Tokenizer
from torchvision.transforms import v2

from dd_lightning.tasks.streaming import CaptionStreamDataModule, TextStreamDataModule
from dd_lightning.tasks.text import TextData

LENGTH, SEQUENCES, IMAGES = 1024, 8, 32  # of a batch
DOCUMENT_BYTES = 4000  # about FineWeb's mean
WARM_BATCHES = 30  # before the peak of memory is read
PRELOADED = [
    *("pyarrow.parquet", "tokenizers", "webdataset", "torchvision.transforms.v2"),
    *("dd_lightning.tasks.streaming.images", "dd_lightning.tasks.text.prepare"),
]


class Model:
    """What the DataModules ask of a LightningModule; captions cost nothing here."""

    def __init__(self, tokenizer: Path) -> None:
        self.tokenizer = Tokenizer.from_file(str(tokenizer))

    def image_transform(self, train: bool) -> Callable[[Any], torch.Tensor]:
        steps = [v2.RandomResizedCrop(224), v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]
        return v2.Compose(steps)  # type: ignore[no-any-return]

    def encode_caption(self, text: str) -> tuple[torch.Tensor, bool]:
        return torch.zeros(77, dtype=torch.int64), False


def documents() -> list[str]:
    """About 1 MB of English."""
    found = TextData(max_bytes=10**6).documents()
    text = "\n".join(document.text.decode() for document in found)
    return [text[at : at + DOCUMENT_BYTES] for at in range(0, len(text), DOCUMENT_BYTES)]


def write_text(path: Path, texts: list[str], megabytes: int) -> Path:
    """Row groups of 1,000 documents, as FineWeb has them."""
    group = list(itertools.islice(itertools.cycle(texts), 1000))
    repeats = range(megabytes * 1000 // DOCUMENT_BYTES)
    if path.suffix == ".parquet":
        table = pa.table({"text": group})
        with pq.ParquetWriter(path, table.schema, use_dictionary=False) as writer:
            for _ in repeats:
                writer.write_table(table)
        return path
    lines = "".join(json.dumps({"text": text}) + "\n" for text in group)
    with path.open("w") as file:
        file.writelines(lines for _ in repeats)
    return path


def write_tars(folder: Path, count: int) -> Path:
    """In img2dataset's layout."""
    folder.mkdir()
    draw, images = np.random.default_rng(0), []
    for _ in range(50):
        noise = Image.fromarray(draw.integers(0, 256, (32, 32, 3), dtype=np.uint8))
        noise.resize((256, 256)).save(encoded := io.BytesIO(), "JPEG", quality=95)
        images.append(encoded.getvalue())
    with wds.ShardWriter(f"{folder}/%05d.tar", maxcount=1000, verbose=0) as writer:
        for n in range(count):
            writer.write({"__key__": f"{n:09d}", "jpg": images[n % 50], "txt": "a", "json": {}})
    return folder


def our_batches(source: Path, model: Model) -> Iterator[Any]:
    """As a Trainer draws them."""
    data: Any = (
        CaptionStreamDataModule(source, batch_size=IMAGES)
        if source.is_dir()
        else TextStreamDataModule(source, batch_size=SEQUENCES, sequence_length=LENGTH)
    )
    data.trainer = SimpleNamespace(
        lightning_module=model, global_rank=0, world_size=1, training=True,
        default_root_dir=source.parent,
    )  # fmt: skip
    data.prepare_data()
    return (data.on_after_batch_transfer(batch, 0) for batch in data.train_dataloader())


def bare_tokenizer(texts: list[str], model: Model) -> Iterator[int]:
    """Counts of tokens, of texts that are in memory."""
    endless = itertools.cycle(texts)
    while True:
        encodings = model.tokenizer.encode_batch_fast(list(itertools.islice(endless, 32)))
        yield sum(len(encoding.ids) for encoding in encodings)


def plain_webdataset(folder: Path, model: Model) -> Iterator[int]:
    """Counts of images, of the pipeline in webdataset's manual."""
    tars = sorted(map(str, folder.glob("*.tar")))
    samples = wds.WebDataset(tars, resampled=True, shardshuffle=False).shuffle(1000).decode("pil")
    transforms = model.image_transform(True), lambda text: model.encode_caption(text)[0]
    batches = samples.to_tuple("jpg", "txt").map_tuple(*transforms).batched(IMAGES)
    return (len(pixels) for pixels, _ in batches)


def start(source: Path, tokenizer: Path, more_batches: int) -> dict[str, float]:
    """Run in a new process."""
    model = Model(tokenizer)
    began_s, began_cpu_s = time.monotonic(), time.process_time()
    batches = our_batches(source, model)
    next(batches)
    first = {
        "first_s": time.monotonic() - began_s,
        "first_cpu_s": time.process_time() - began_cpu_s,
    }
    for _ in range(more_batches):
        next(batches)
    peak_kb = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    return {**first, "peak_mb": int(peak_kb) / 1000}


def compare_starts(sources: list[Path], tokenizer: Path, count: int) -> None:
    """Print the median time to the first batch of each, measured in turns, and its peak memory."""
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(PRELOADED)
    with processes.Pool(1, maxtasksperchild=1) as pool:
        turns = [
            [pool.apply(start, (one, tokenizer, 0 if turn else WARM_BATCHES)) for one in sources]
            for turn in range(count)
        ]
    for source, found in zip(sources, zip(*turns, strict=True), strict=True):
        seconds, cpu = ([one[key] for one in found] for key in ("first_s", "first_cpu_s"))
        print(
            f"{source.name}: first batch after {statistics.median(seconds):.2f} s, "
            f"{statistics.median(cpu):.2f} CPU s ({min(cpu):.2f} to {max(cpu):.2f}); "
            f"peak {found[0]['peak_mb']:.0f} MB"
        )


def rates(sources: list[Iterator[int]], seconds: float) -> list[float]:
    """Of each, in a CPU second. Whichever has used the least time gives its next batch, so a
    machine whose speed drifts slows all alike."""
    used_s, totals = [0.0] * len(sources), [0] * len(sources)
    while (least_s := min(used_s)) < seconds:
        at, began_s = used_s.index(least_s), time.process_time()
        totals[at] += next(sources[at])
        used_s[at] += time.process_time() - began_s
    return [total / used for total, used in zip(totals, used_s, strict=True)]


def compare(name: str, ours: Iterator[int], peer: Iterator[int], options: Any) -> None:
    """Print the ratio of our rate to the peer's."""
    rates([ours, peer], options.seconds)  # fills buffers and the tokenizer's cache
    rounds = [rates([ours, peer], options.seconds) for _ in range(5)]
    mine, theirs = (statistics.mean(found) for found in zip(*rounds, strict=True))
    ratios = [one / other for one, other in rounds]
    print(
        f"{name}: {mine:,.0f} a CPU second, the peer {theirs:,.0f}: {mine / theirs:.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f} in five rounds)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--images", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--tokenizer", default="openai-community/gpt2", help="name or .json")
    parser.add_argument("--seconds", type=float, default=4.0, help="of CPU time, of a round")
    parser.add_argument("--starts", type=int, default=7, help="of each size; the median counts")
    options = parser.parse_args()
    os.environ |= {"TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1"}
    torch.set_num_threads(1)
    load = Tokenizer.from_file if options.tokenizer.endswith(".json") else Tokenizer.from_pretrained
    with tempfile.TemporaryDirectory() as name:
        folder, texts = Path(name), documents()
        load(options.tokenizer).save(str(tokenizer := folder / "tokenizer.json"))
        for kind in ("parquet", "jsonl", "tars"):
            if kind == "tars":
                sources = [write_tars(folder / f"{size}.tars", size) for size in options.images]
            else:
                sources = [write_text(folder / f"{n}.{kind}", texts, n) for n in options.megabytes]
            compare_starts(sources, tokenizer, options.starts)
            source = sources[-1]
            model = Model(tokenizer)
            each = IMAGES if kind == "tars" else SEQUENCES * LENGTH
            ours = (each for _ in our_batches(source, model))
            if kind == "tars":
                compare("images", ours, plain_webdataset(source, model), options)
            else:
                compare(f"tokens of {kind}", ours, bare_tokenizer(texts, model), options)


if __name__ == "__main__":
    main()
