"""What the streaming loaders cost: their start, the bytes fetched, their rate and their memory.

Text is the documentation of the installed packages, repeated; images are JPEGs of 256 pixels. A
start is measured in a process of its own, after its imports. The server is on the loopback. Rates
are by the CPU time of one thread, batch by batch in turns with the bare library.

Example:
  python scripts/benchmarks/bench_data.py --only shards bytes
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
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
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
from torchvision import transforms
from torchvision.transforms import v2

from dd_lightning.tasks.streaming import CaptionStreamDataModule, TextStreamDataModule
from dd_lightning.tasks.streaming.stream import LANES, Mixing, Position, RecordStream
from dd_lightning.tasks.text.prepare import TextData

LENGTH = 1024  # of a sequence
SEQUENCES = 8  # in a batch
IMAGES = 32  # in a batch
DOCUMENT_BYTES = 4000  # about FineWeb's mean
PRELOADED = [
    *("pyarrow.parquet", "tokenizers", "webdataset", "torchvision.transforms.v2"),
    *("dd_lightning.tasks.streaming.images", "dd_lightning.tasks.text.prepare"),
]


class Model:
    """What the DataModules ask of a LightningModule; captions cost nothing here."""

    def __init__(self, tokenizer: Path) -> None:
        self.tokenizer = Tokenizer.from_file(str(tokenizer))
        self.folder = tokenizer.parent

    def image_transform(self, train: bool) -> Callable[[Any], torch.Tensor]:
        steps = [v2.RandomResizedCrop(224), v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]
        return v2.Compose(steps)  # type: ignore[no-any-return]

    def encode_caption(self, text: str) -> tuple[torch.Tensor, bool]:
        return torch.zeros(77, dtype=torch.int64), False


class WideCrops(Model):
    """It crops as CLIP does."""

    def image_transform(self, train: bool) -> Callable[[Any], torch.Tensor]:
        bicubic = transforms.InterpolationMode.BICUBIC
        crop = transforms.RandomResizedCrop(224, (0.9, 1.0), interpolation=bicubic)
        return transforms.Compose([crop, transforms.ToTensor()])  # type: ignore[no-any-return]


def documents() -> list[str]:
    """About 1 MB of English."""
    corpus = TextData(max_bytes=10**6).documents()
    text = "\n".join(document.text.decode() for document in corpus)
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


def jpegs(count: int, size: tuple[int, int] = (256, 256), kinds: int = 50) -> Iterator[bytes]:
    """Blurred noise, about 0.2 bytes a pixel as in photos. No two have the same bytes."""
    rng = np.random.default_rng(0)
    images = []
    for _ in range(kinds):
        noise = rng.integers(0, 256, (size[1] // 8, size[0] // 8, 3), dtype=np.uint8)
        encoded = io.BytesIO()
        Image.fromarray(noise).resize(size).save(encoded, "JPEG", quality=80)
        images.append(encoded.getvalue())
    return (images[n % kinds] + n.to_bytes(4) for n in range(count))


def write_tars(folder: Path, images: Iterator[bytes], each: int = 1000) -> Path:
    """Write the images as tar shards in img2dataset's layout."""
    folder.mkdir()
    with wds.ShardWriter(f"{folder}/%05d.tar", maxcount=each, verbose=0) as writer:
        for n, image in enumerate(images):
            writer.write({"__key__": f"{n:09d}", "jpg": image, "txt": "a", "json": {}})
    return folder


def write_image_parquet(folder: Path, images: Iterator[bytes], group: int = 100) -> Path:
    """Files of eight row groups, with the columns that `datasets` gives an image."""
    folder.mkdir()
    rows = ({"image": {"bytes": image, "path": ""}, "caption": "a"} for image in images)
    files = iter(lambda: list(itertools.islice(rows, 8 * group)), [])  # until no rows are left
    for number, file_rows in enumerate(files):
        pq.write_table(pa.Table.from_pylist(file_rows), folder / f"{number:05}.parquet", group)
    return folder


@contextmanager
def served(folder: Path) -> Iterator[tuple[str, list[int]]]:
    """The URL of a folder, and the bytes that each request has asked for."""
    asked: list[int] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = folder / self.path[1:]
            size = path.stat().st_size
            first, last = self.headers.get("Range", "bytes=0-")[6:].split("-")
            byte_range = range(size)[int(first) : int(last or size) + 1]
            count = len(byte_range) if self.command == "GET" else 0
            asked.append(count)
            self.send_response(206)
            self.send_header(
                "Content-Range", f"bytes {byte_range.start}-{byte_range.stop - 1}/{size}"
            )
            self.send_header("Content-Length", str(len(byte_range)))
            self.end_headers()
            with path.open("rb") as file, suppress(ConnectionError):
                self.wfile.write(os.pread(file.fileno(), count, byte_range.start))

        do_HEAD = do_GET

        def log_message(self, *_: Any) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", asked
        finally:
            server.shutdown()


def data_of(source: Path | str) -> Any:
    """Return the DataModule for a source, which is text if its name begins with "text"."""
    if Path(source).name.startswith("text"):
        return TextStreamDataModule(source, batch_size=SEQUENCES, sequence_length=LENGTH)
    return CaptionStreamDataModule(source, batch_size=IMAGES)


def our_batches(source: Path | str, model: Model) -> Iterator[int]:
    """Yield the number of images or tokens in each batch of our loader."""
    data = data_of(source)
    data.trainer = SimpleNamespace(
        lightning_module=model, global_rank=0, world_size=1, training=True,
        default_root_dir=model.folder,
    )  # fmt: skip
    data.prepare_data()
    for batch in data.train_dataloader():
        data.on_after_batch_transfer(batch, 0)
        yield IMAGES if "pixel_values" in batch else SEQUENCES * LENGTH


def plain_datasets(folder: Path, model: Model) -> Iterator[int]:
    """Yield the number of images in each batch that `datasets` streams and shuffles."""
    import datasets

    rows = datasets.load_dataset(
        str(folder), split="train", streaming=True, cache_dir=str(model.folder)
    )
    rows = iter(
        rows.cast_column("image", datasets.Image()).shuffle(0, buffer_size=1000).repeat(None)
    )
    transform = model.image_transform(True)
    while True:
        yield len(torch.stack([transform(row["image"]) for row in itertools.islice(rows, IMAGES)]))


def bare_tokenizer(texts: list[str], model: Model) -> Iterator[int]:
    """Yield the number of tokens in each batch of texts that are already in memory."""
    endless = itertools.cycle(texts)
    while True:
        encodings = model.tokenizer.encode_batch_fast(list(itertools.islice(endless, 32)))
        yield sum(len(encoding.ids) for encoding in encodings)


def plain_webdataset(folder: Path, model: Model) -> Iterator[int]:
    """Yield the number of images in each batch of the pipeline in webdataset's manual."""
    tars = sorted(map(str, folder.glob("*.tar")))
    samples = wds.WebDataset(tars, resampled=True, shardshuffle=False).shuffle(1000).decode("pil")
    maps = model.image_transform(True), lambda text: model.encode_caption(text)[0]
    batches = samples.to_tuple("jpg", "txt").map_tuple(*maps).batched(IMAGES)
    return (len(pixels) for pixels, _ in batches)


def start(source: Path | str, tokenizer: Path, more_batches: int) -> tuple[float, float, float]:
    """Measure seconds and CPU seconds to the first batch, and the MB added, in a fresh process."""
    model = Model(tokenizer)
    began_s = time.monotonic()
    began_cpu_s = time.process_time()
    began_mb = memory_mb("VmRSS")
    batches = our_batches(source, model)
    next(batches)
    first = time.monotonic() - began_s, time.process_time() - began_cpu_s
    for _ in range(more_batches):
        next(batches)
    return *first, memory_mb("VmHWM") - began_mb


def memory_mb(name: str) -> float:
    """Read a memory figure, such as VmRSS, from this process's status."""
    return int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1000


def compare_starts(
    sources: Sequence[Path | str], tokenizer: Path, count: int, more: int = 0
) -> None:
    """Print the median time to the first batch of each, measured in turns, and its peak memory."""
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(PRELOADED)
    with processes.Pool(1, maxtasksperchild=1) as pool:
        turns = [
            [pool.apply(start, (source, tokenizer, more)) for source in sources]
            for _ in range(count)
        ]
    for source, measurements in zip(sources, zip(*turns, strict=True), strict=True):
        seconds, cpu, memory = zip(*measurements, strict=True)
        print(
            f"{Path(source).name}: first batch after {statistics.median(seconds):.2f} s, "
            f"{statistics.median(cpu):.2f} CPU s ({min(cpu):.2f} to {max(cpu):.2f}); "
            f"the reader takes {max(memory):.0f} MB"
        )


def rates(sources: list[Iterator[int]], seconds: float) -> list[float]:
    """Return each source's items per CPU second. The source that has used the least time gives the
    next batch, so a machine whose speed drifts slows all alike."""
    used_s = [0.0] * len(sources)
    totals = [0] * len(sources)
    while (least_s := min(used_s)) < seconds:
        at = used_s.index(least_s)
        began_s = time.process_time()
        totals[at] += next(sources[at])
        used_s[at] += time.process_time() - began_s
    return [total / used for total, used in zip(totals, used_s, strict=True)]


def compare(name: str, ours: Iterator[int], peer: Iterator[int], options: Any) -> None:
    """Print the ratio of our rate to the peer's."""
    rates([ours, peer], options.seconds)  # fills buffers and the tokenizer's cache
    rounds = [rates([ours, peer], options.seconds) for _ in range(5)]
    mine, theirs = (statistics.mean(of_loader) for of_loader in zip(*rounds, strict=True))
    ratios = [our_rate / peer_rate for our_rate, peer_rate in rounds]
    print(
        f"{name}: {mine:,.0f} a CPU second, the peer {theirs:,.0f}: {mine / theirs:.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f} in five rounds)"
    )


def bench_sizes(folder: Path, tokenizer: Path, options: Any) -> None:
    """Compare the time to the first batch on small and on large data."""
    texts = documents()
    for kind in ("parquet", "jsonl"):
        files = [write_text(folder / f"text{n}.{kind}", texts, n) for n in options.megabytes]
        compare_starts(files, tokenizer, options.starts)
    tars = [write_tars(folder / f"{n}.tars", jpegs(n)) for n in options.images]
    compare_starts(tars, tokenizer, options.starts)


def bench_shards(folder: Path, tokenizer: Path, options: Any) -> None:
    """Compare the time to the first batch on 100 and on 10,000 tars from a server."""
    shard = write_tars(folder / "one", jpegs(1000)) / "00000.tar"
    for number in range(10_000):
        (folder / f"{number:05}.tar").symlink_to(shard)
    with served(folder) as (url, asked):
        lists = [f"{url}/{{00000..{count - 1:05}}}.tar" for count in (100, 10_000)]
        compare_starts(lists, tokenizer, options.starts)
    print(f"requests before a first batch: {len(asked) / 2 / options.starts:.0f}")


def bench_bytes(folder: Path, tokenizer: Path, options: Any) -> None:
    """Compare the bytes that three readers request in one epoch with the size of the files."""
    texts = documents()
    for number, kind in itertools.product(range(4), ("parquet", "jsonl")):
        write_text(folder / f"text{number}.{kind}", texts, 40)
    write_tars(folder / "tars", jpegs(4000), 125)
    write_image_parquet(folder / "images", jpegs(4000))
    names = (
        "text{0..3}.parquet text{0..3}.jsonl tars/{00000..00031}.tar images/{00000..00004}.parquet"
    )
    for name in names.split():
        with served(folder) as (url, asked):
            for slot in range(3):
                data = data_of(f"{url}/{name}")
                (source,) = data.sources.train
                part = source.share(source.part, slot, 3)
                mixing = Mixing(LANES, is_thorough=True)
                stream = RecordStream(source, part, data.formats, 0, 1000, mixing, source.held_out)
                deque(stream.items(Position(), epochs=1), maxlen=0)
        print(
            f"{name}: {sum(asked) / source.borders[-1]:.3f} times the bytes, {len(asked)} requests"
        )


def bench_rates(folder: Path, tokenizer: Path, options: Any) -> None:
    """Compare our loaders' rates with the bare tokenizer, webdataset and `datasets`."""
    texts = documents()
    model = Model(tokenizer)
    count = max(options.images)
    for kind in ("parquet", "jsonl"):
        file = write_text(folder / f"text.{kind}", texts, min(options.megabytes))
        compare(
            f"tokens of {kind}", our_batches(file, model), bare_tokenizer(texts, model), options
        )
    tars = write_tars(folder / "tars", jpegs(count))
    compare("images of tars", our_batches(tars, model), plain_webdataset(tars, model), options)
    rows = write_image_parquet(folder / "images", jpegs(count))
    compare("images of parquet", our_batches(rows, model), plain_datasets(rows, model), options)


def bench_photos(folder: Path, tokenizer: Path, options: Any) -> None:
    """A reader's memory for photos of 12 megapixels, in tars and in row groups of 25."""
    tars = write_tars(folder / "photos in tars", jpegs(160, (4000, 3000), 1), 10)
    rows = write_image_parquet(folder / "photos in parquet", jpegs(160, (4000, 3000), 1), 25)
    compare_starts([tars, rows], tokenizer, 1, more=1)


def bench_crops(folder: Path, tokenizer: Path, options: Any) -> None:
    """Compare the rates for photos of two sizes under CLIP's crops."""
    model = WideCrops(tokenizer)
    for size in ((640, 480), (2048, 1365)):
        tars = write_tars(folder / f"{size[0]} wide", jpegs(128, size, 4), 32)
        name = f"photos of {size[0]} x {size[1]}"
        compare(name, our_batches(tars, model), plain_webdataset(tars, model), options)


BENCHMARKS = {
    "sizes": bench_sizes,
    "shards": bench_shards,
    "bytes": bench_bytes,
    "rates": bench_rates,
    "photos": bench_photos,
    "crops": bench_crops,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, default=list(BENCHMARKS))
    parser.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--images", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--tokenizer", default="openai-community/gpt2", help="name or .json")
    parser.add_argument("--seconds", type=float, default=4.0, help="of CPU time, of a round")
    parser.add_argument("--starts", type=int, default=7, help="of each size; the median counts")
    options = parser.parse_args()
    os.environ |= {"TOKENIZERS_PARALLELISM": "false", "OMP_NUM_THREADS": "1"}
    os.environ["HF_UPDATE_DOWNLOAD_COUNTS"] = "0"
    torch.set_num_threads(1)
    load = Tokenizer.from_file if options.tokenizer.endswith(".json") else Tokenizer.from_pretrained
    for benchmark in options.only:
        with tempfile.TemporaryDirectory() as name:
            tokenizer = Path(name, "tokenizer.json")
            load(options.tokenizer).save(str(tokenizer))
            BENCHMARKS[benchmark](Path(name), tokenizer, options)


if __name__ == "__main__":
    main()
