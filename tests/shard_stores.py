"""Prepared text, copied to where a test wants it; a web server on loopback that serves a folder."""

from __future__ import annotations

import io
import itertools
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import fsspec
import torch

from dd_lightning.tasks.text import TextDataModule

LIKE = {"sequence_length": 8, "batch_size": 4}


def prepared_text(folder: Path) -> TextDataModule:
    """40 short texts in 8 training shards, two groups, byte pairs."""
    draw = random.Random(0)
    for index in range(40):
        texts = folder / "texts" / "ab"[index % 2]
        texts.mkdir(parents=True, exist_ok=True)
        (texts / f"{index}.txt").write_text("".join(draw.choices("etaoin shrdlu", k=200)))
    made = TextDataModule(
        source="folder", path=str(folder / "texts"), num_shards=8, tokenizer="bpe", vocabulary=270,
        cache_dir=str(folder / "made"), **LIKE,
    )  # fmt: skip
    made.prepare_data()
    return made


def upload(folder: Path, url: str) -> str:
    """Copy a prepared folder to a URL, which is returned."""
    system, path = fsspec.core.url_to_fs(url)
    system.makedirs(path, exist_ok=True)
    for file in folder.iterdir():
        system.pipe_file(f"{path}/{file.name}", file.read_bytes())
    return url


def text_at(path: str, cache: Path, **changes: Any) -> TextDataModule:
    """A datamodule of the prepared text at `path`, not yet prepared."""
    given = {"source": "shards", "path": path, "tokenizer": "bpe", "vocabulary": 270, **LIKE}
    return TextDataModule(**{**given, "cache_dir": str(cache), **changes})


def take(datamodule: TextDataModule, count: int) -> torch.Tensor:
    """The next training batches."""
    batches = itertools.islice(iter(datamodule.train_dataloader()), count)
    return torch.stack([batch["input_ids"] for batch in batches])


class Handler(SimpleHTTPRequestHandler):
    """Counts what is asked for, sends ranges, and fails as it is told. As a proxy it answers for
    any host from the same folder."""

    def do_GET(self) -> None:
        name = Path(self.path).name
        self.server.asked.append(name)
        if (file := self.send_head()) is None:
            return
        with file, suppress(ConnectionError):  # a reader may have had enough
            most = self.server.most_bytes
            if self.server.breaks.get(name, 0) > 0:
                self.server.breaks[name] -= 1
                most = 13
            self.wfile.write(file.read(most))

    def send_head(self):
        self.server.headers.append(self.headers)
        if self.server.refusals:
            self.send_response(self.server.refusals.pop(0))
            self.send_header("Retry-After", "7")
            self.send_header("Content-Length", "0")
            return self.end_headers()
        self.path = urlsplit(self.path).path
        file = Path(self.translate_path(self.path))
        if not (self.server.ranges and self.headers["Range"] and file.is_file()):
            return super().send_head()
        first, last = self.headers["Range"][6:].split("-")
        start, content = int(first), file.read_bytes()
        part = content[start : int(last or len(content)) + 1]
        self.send_response(206 if start < len(content) else 416)
        self.send_header("Content-Range", f"bytes {start}-{start + len(part) - 1}/{len(content)}")
        self.send_header("Content-Length", str(len(part)))
        self.end_headers()
        return io.BytesIO(part)

    def log_message(self, *_: object) -> None:
        """Nothing on the terminal."""


@contextmanager
def served(folder: Path) -> Iterator[ThreadingHTTPServer]:
    """A server of `folder`: `url`, `asked` (file names), `headers` (of the requests); and its
    faults: `breaks` (answers to break off, by file), `most_bytes` (after which every answer breaks
    off), `refusals` (statuses of the next answers), `ranges` (whether it knows them)."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(folder)))
    server.url = f"http://127.0.0.1:{server.server_port}"
    server.asked, server.headers, server.breaks, server.refusals = [], [], {}, []
    server.most_bytes, server.ranges = -1, False
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
