"""A file is written whole or not at all."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dd_lightning import files
from dd_lightning.errors import StorageError
from dd_lightning.files import local_path, write_atomically

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("fsync", [False, True])
def test_text_and_bytes_replace_what_was_there(tmp_path: Path, fsync: bool) -> None:
    path = tmp_path / "file"
    write_atomically(path, "Θ\n", fsync=fsync)
    assert path.read_text(encoding="utf-8") == "Θ\n"
    write_atomically(str(path), b"\x00\xff", fsync=fsync)
    assert path.read_bytes() == b"\x00\xff"
    assert os.listdir(tmp_path) == ["file"]


def test_what_fails_leaves_the_old_file_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError("disk full")

    path = tmp_path / "file"
    path.write_text("old")
    monkeypatch.setattr(os, "fsync", refuse)
    with pytest.raises(OSError, match="disk full"):
        write_atomically(path, "new", fsync=True)
    assert path.read_text() == "old" and os.listdir(tmp_path) == ["file"]


@pytest.mark.parametrize(
    "url", ["s3://bucket/run", "memory://run", Path("gs://b/r"), "cache::s3://b", "file://host/x"]
)
def test_a_url_is_refused_where_only_a_path_works(url) -> None:
    with pytest.raises(ValueError, match=r"^--out is .*not a URL\. Copy it\.$"):
        local_path("--out", url, "Copy it.")


def test_paths_and_file_urls_are_paths() -> None:
    for text in ("run", "/a/b", "12:30/run", "./memory:/run", "a:b"):
        assert local_path("--out", text) == Path(text)
    for url in ("file:///a/b%20c", "file://localhost/a/b c", Path("file:///a/b c")):
        assert local_path("--out", url) == Path("/a/b c")


@pytest.mark.parametrize("can_exchange", [True, False])
def test_a_folder_takes_the_place_of_another_as_a_whole(tmp_path, monkeypatch, can_exchange):
    if not can_exchange:
        monkeypatch.setattr(files, "_RENAME_EXCHANGE", 1 << 20)  # the kernel answers as NFS does
    for name in ("old", "new"):
        with files.appearing(tmp_path / "model", replaces_folder=True) as folder:
            folder.mkdir()
            (folder / name).touch()
    assert [*map(str, tmp_path.rglob("*"))] == [f"{tmp_path}/model", f"{tmp_path}/model/new"]


def test_a_folder_with_content_stays_unless_the_caller_gives_it_up(tmp_path):
    (tmp_path / "model" / "mine").mkdir(parents=True)
    with pytest.raises(OSError, match="not empty"), files.appearing(tmp_path / "model") as folder:
        folder.mkdir()
    assert [path.name for path in tmp_path.rglob("*")] == ["model", "mine"]


def test_a_missing_folder_is_named_by_the_file_that_was_asked_for(tmp_path):
    with pytest.raises(StorageError) as caught:
        write_atomically(tmp_path / "absent" / "file", "text")
    assert caught.value.filename == str(tmp_path / "absent" / "file")


def test_writers_that_take_turns_lose_no_change(tmp_path):
    path = tmp_path / "count"
    path.write_text("0")

    def add(_):
        with files.taking_turns(path):
            write_atomically(path, str(int(path.read_text()) + 1), fsync=False)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add, range(40)))
    assert path.read_text() == "40" and os.listdir(tmp_path) == ["count"]
