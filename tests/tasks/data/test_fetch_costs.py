"""Remote files cost no byte twice, long listings finish, and refusals are told at once."""

from __future__ import annotations

import os
import random
import threading
from types import SimpleNamespace

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.tasks.data import fetch, web
from tests.shard_stores import Handler, served

pytestmark = [pytest.mark.integration, pytest.mark.patient]
CONTENT = random.Random(0).randbytes(6_000_000)
ON_HUB = "hf://datasets/a/b/file"


@pytest.fixture
def server(tmp_path, monkeypatch):
    """Has `CONTENT` as `file`, which is also where the hub's client finds `ON_HUB`."""
    from huggingface_hub import HfFileSystem

    (tmp_path / "file").write_bytes(CONTENT)
    with served(tmp_path) as server:
        server.ranges = True
        monkeypatch.setenv("HF_TOKEN", "dummy")
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
        monkeypatch.setattr(HfFileSystem, "url", lambda *_: f"{server.url}/file")
        yield server


def test_a_file_of_the_hub_is_one_response_with_the_token(server):
    with fetch.open_file(ON_HUB) as stream:
        assert stream.read() == CONTENT
    assert [one["Authorization"] for one in server.headers] == ["Bearer dummy"]


@pytest.mark.parametrize("place", ["hub", "server", "store"])
def test_only_the_expected_ranges_are_asked_for(server, monkeypatch, place):
    sizes = []

    def cat_file(self, path, start, end):
        sizes.append(end - start)
        return CONTENT[start:end]

    monkeypatch.setattr(MemoryFileSystem, "cat_file", cat_file)
    url = {"hub": ON_HUB, "server": f"{server.url}/file", "store": "memory://file"}[place]
    with fetch.open_file(url, seeks=True, size=len(CONTENT)) as stream:
        assert stream.seek(0, os.SEEK_END) == len(CONTENT)
        for start in (900_000, 100, 400_000):
            stream.seek(start)
            fetch.expect(stream, start + 200_000)
            assert stream.read(200_000) == CONTENT[start : start + 200_000]
        assert stream.read(5) == CONTENT[600_000:600_005]
    spans = (map(int, one["Range"][6:].split("-")) for one in server.headers)
    sizes += [last + 1 - first for first, last in spans]
    assert sizes == [1] * (place == "server") + [200_000] * 3 + [fetch.BUFFER_BYTES]


@pytest.mark.parametrize("stays", [True, False])
def test_a_token_follows_a_redirect_only_within_its_server(server, tmp_path, monkeypatch, stays):
    def redirect(self, *_):
        self.send_response(307)
        self.send_header("Location", f"{target.url}/file")
        self.end_headers()

    monkeypatch.setattr(Handler, "send_error", redirect)
    with served(tmp_path) as other:
        target = server if stays else other
        web.request(f"{server.url}/moved", 60, headers={"Authorization": "dummy"}).close()
    assert target.asked[-1] == "file"
    assert ("Authorization" in target.headers[-1]) == stays


@pytest.mark.parametrize("status", [401, 403])
def test_a_gated_set_is_asked_once_and_the_remedy_is_named(server, status):
    server.refusals = [status] * 2
    with pytest.raises(SettingError, match=f"{status}.*HF_TOKEN"), fetch.open_file(ON_HUB) as file:
        file.read(1)
    assert len(server.asked) == 1


def test_the_clients_own_refusals_are_known():
    from botocore.exceptions import NoCredentialsError

    gated = OSError("gated")
    gated.response = SimpleNamespace(status_code=403)
    for url, error, said in (("s3://a/b", NoCredentialsError(), "ANON"), (ON_HUB, gated, "TOKEN")):

        def work(error=error):
            raise error

        with pytest.raises(SettingError, match=said):
            fetch.retried(url, work)


def test_a_listing_goes_on_while_its_store_answers_and_no_longer(monkeypatch):
    for name, value in {"STALL_TIMEOUT_S": 0.3, "OUTAGE_S": 0, "ATTEMPTS": 1}.items():
        monkeypatch.setattr(fetch, name, value)
    asked, over = threading.Semaphore(0), threading.Event()
    monkeypatch.setattr(MemoryFileSystem, "info", lambda *_: asked.release())
    assert fetch.from_store("memory://a", lambda *_: all(asked.acquire(timeout=60) for _ in "12"))
    monkeypatch.setattr(MemoryFileSystem, "info", lambda *_: over.wait(60))
    with pytest.raises(OutageError, match="nothing came") as caught:
        fetch.from_store("memory://a", lambda *_: over.wait(60))
    over.set()
    assert not isinstance(caught.value, SettingError)
