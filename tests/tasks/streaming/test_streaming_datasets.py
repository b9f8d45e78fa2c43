"""Data sets of Hugging Face's `datasets`: in a folder, saved to disk, and on a stand-in hub."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote

import datasets
import pytest

from dd_lightning.errors import SettingError
from dd_lightning.tasks.streaming import ClassStreamDataModule, TextStreamDataModule
from tests.support.streamed_data import (
    attached,
    numbers_in,
    put,
    swatch,
    swatches_in,
    train,
    write_rows,
)

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
COMMIT = "1" * 40
SPLITS = {"en": ("train", "validation", "test"), "de": ("train_sft", "test_sft")}


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """Forty numbers in each split; only the card says which files these are."""
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    root, configs, first = tmp_path / "set", [], 0
    for subset, splits in SPLITS.items():
        configs.append({"config_name": subset, "data_files": (files := [])})
        for split in splits:
            files.append({"split": split, "path": f"{subset}/{first}-*"})
            for shard in range(40 if split == "train" else 1):
                numbers = [first + shard] if split == "train" else range(first, first + 40)
                write_rows(
                    root / f"{subset}/{first}-{shard}.parquet", ({"text": str(n)} for n in numbers)
                )
            first += 40
    return put(root / "README.md", f"---\nconfigs: {json.dumps(configs)}\n---\n").parent


def check_subsets_and_splits(path, folder):
    def seen(validation=None, **named):
        data = TextStreamDataModule(
            {"path": path, **named}, validation=validation, sequence_length=32
        )
        found = train(attached(data, folder), 1), data.val_dataloader()
        return [{n // 40 for n in numbers_in(batches)} for batches in found]

    assert seen(subset="en") == [{0}, {1}]
    assert seen(subset="all") == [{0, 3}, {1}]
    assert seen(subset="en", split="validation+test") == [{1, 2}, {1, 2}]
    assert seen({"path": path, "subset": "de"}, subset=["de"]) == [{3}, {4}]
    with pytest.raises(SettingError, match=r"'en', 'de'.*subset"):
        seen(subset="fr")
    with pytest.raises(SettingError, match="splits are train_sft, test_sft, not 'train'"):
        seen(subset="de", split="train")


def test_the_card_of_a_folder_names_subsets_and_splits(repository, tmp_path):
    check_subsets_and_splits(str(repository), tmp_path)


@pytest.mark.parametrize("how", ["save_to_disk", "to_parquet"])
def test_images_and_class_names_are_read_as_the_library_writes_them(tmp_path, how):
    features = {"img": datasets.Image(), "label": datasets.ClassLabel(names=["dog", "cat"])}
    rows = [{"img": {"bytes": swatch(n), "path": None}, "label": n // 20} for n in range(40)]
    table = datasets.Dataset.from_list(rows, datasets.Features(features))
    if how == "save_to_disk":
        datasets.DatasetDict(train=table, test=table).save_to_disk(tmp_path / "set")
    else:
        table.to_parquet(put(tmp_path / "set/data/train-00000-of-00001.parquet", ""))
    data = attached(
        ClassStreamDataModule(tmp_path / "set", validation=False, batch_size=40), tmp_path
    )
    (batch,) = train(data, 1)
    assert data.classes == ("dog", "cat") and sorted(swatches_in(batch)) == list(range(40))
    assert batch["labels"].tolist() == [n // 20 for n in swatches_in(batch)]


class Hub(BaseHTTPRequestHandler):
    """The routes that the library asks of the hub, for the data set `owner/set`."""

    def do_GET(self):
        path, _, query = unquote(self.path).partition("?")
        route, _, *names = [*path.partition("owner/set/")[2].split("/"), "", ""]
        file = self.server.root.joinpath(*names)
        if "owner/set" not in path:
            return self.answer(401, b"", {"X-Error-Code": "RepoNotFound"})
        if not file.exists():
            return self.answer(404, b"", {"X-Error-Code": "EntryNotFound"})
        if route == "tree":
            return self.entries(file.glob("**/*" if "recursive=true" in query.lower() else "*"))
        if route != "resolve":
            return self.answer(200, json.dumps({"id": "owner/set", "sha": COMMIT}).encode(), {})
        content = file.read_bytes()
        headers = {"ETag": hashlib.sha1(content).hexdigest()}
        if not self.headers["Range"]:
            return self.answer(200, content, headers)
        start, end = self.headers["Range"].removeprefix("bytes=").split("-")
        part = content[int(start) : int(end or len(content)) + 1]
        told = f"bytes {start}-{int(start) + len(part) - 1}/{len(content)}"
        return self.answer(206, part, headers | {"Content-Range": told})

    do_HEAD = do_GET

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        names = (json.loads(body) if body.startswith("{") else parse_qs(body))["paths"]
        self.server.asked_for += names
        self.entries(filter(Path.exists, map(self.server.root.joinpath, names)))

    def entries(self, files):
        found = [
            {
                "type": "file" if one.is_file() else "directory",
                "path": str(one.relative_to(self.server.root)),
                "size": one.stat().st_size,
                "oid": COMMIT,
            }
            for one in files
        ]
        self.answer(200, json.dumps(found).encode(), {})

    def answer(self, status, body, headers):
        self.send_response(status)
        for header in (headers | {"Content-Length": len(body), "X-Repo-Commit": COMMIT}).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, *_):
        pass


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_name_on_the_hub_is_streamed(repository, tmp_path):
    """In a process of its own: the hub's client reads its address when it is imported."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.root, server.asked_for = repository, []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        environment = {name: value for name, value in os.environ.items() if "HF_" not in name} | {
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(tmp_path / "home"),
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_UPDATE_DOWNLOAD_COUNTS": "0",
            "no_proxy": "127.0.0.1",
        }
        try:
            command = [
                sys.executable,
                "-m",
                "tests.tasks.streaming.test_streaming_datasets",
                tmp_path,
            ]
            subprocess.run(command, cwd=Path(__file__).parents[3], env=environment, check=True)
        finally:
            server.shutdown()
    assert not [name for name in server.asked_for if name.endswith(".parquet")]
    assert not list((tmp_path / "home").rglob("*.parquet"))


if __name__ == "__main__":
    check_subsets_and_splits("owner/set", sys.argv[1])
    for name, told in (("owner/set", "subset"), ("owner/other", "doesn't exist.*HF_TOKEN")):
        with pytest.raises(SettingError, match=told):
            TextStreamDataModule(name).prepare_data()
