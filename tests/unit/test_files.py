"""A file is written whole or not at all."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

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
