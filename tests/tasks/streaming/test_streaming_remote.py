"""Streams from a server on loopback that fails as servers do, and from a store of fsspec."""

from __future__ import annotations

from types import SimpleNamespace

import fsspec
import pytest
import torch

from dd_lightning.tasks.data import fetch, texts
from dd_lightning.tasks.streaming import CaptionStreamDataModule, TextStreamDataModule
from tests.shard_stores import served
from tests.support.streamed_data import attached, document, pair, put, tar_of, train, write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
NAMES = ("a.parquet", "b c.jsonl", "more/d.json.gz", "more/é.txt")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("served")
    for n, name in enumerate(NAMES):
        write_texts(folder / "text" / name, map(document, range(150 * n, 150 * n + 150)))
    for n in range(2):
        put(folder / f"tars/{n:05d}.tar", tar_of(map(pair, range(20 * n, 20 * n + 20))))
    return folder


@pytest.fixture
def slept(monkeypatch):
    """The pauses between tries, which pass in virtual time."""
    pauses = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
    for module in ("tenacity", "tenacity.nap"):
        monkeypatch.setattr(f"{module}.time", clock)
    return pauses


@pytest.fixture
def server(folder, slept):
    with served(folder) as server:
        server.ranges = True
        yield server


@pytest.fixture
def batches(tmp_path, monkeypatch):
    monkeypatch.setattr(texts, "CHUNK_BYTES", 4000)

    def read(source, kind=TextStreamDataModule):
        own = {"sequence_length": 64} if kind is TextStreamDataModule else {}
        data = kind(str(source), batch_size=4, data_slot=1, num_data_slots=2, **own)
        found = train(attached(data, tmp_path), 20) + list(data.val_dataloader())
        assert not data.account().count("skipped")
        return torch.cat([batch["input_ids"] for batch in found])

    return read


@pytest.mark.parametrize("ranges", [True, False])
def test_a_served_folder_gives_the_batches_of_the_local_one(folder, server, batches, ranges):
    server.ranges = ranges
    for path in ("text/more", "text/**/*.json*", "text/*.parquet"):
        assert torch.equal(batches(f"{server.url}/{path}"), batches(folder / path))


def test_many_shards_are_not_asked_for_one_by_one(tmp_path):
    content = tar_of(map(pair, range(20)))
    for n in range(640):
        put(tmp_path / f"{n:03}.tar", content)
    with served(tmp_path) as server:
        data = CaptionStreamDataModule(f"{server.url}/{{000..639}}.tar", shuffle_buffer=8)
        train(attached(data, tmp_path), 1)
        assert len(server.headers) < 64
        with pytest.raises(ValueError, match=r"640.tar cannot be opened"):
            CaptionStreamDataModule(f"{server.url}/{{000..640}}.tar").prepare_data()


def test_a_store_gives_them_too(folder, batches):
    store = fsspec.filesystem("memory")
    for name in NAMES:
        store.pipe_file(f"/streamed/{name}", (folder / "text" / name).read_bytes())
    for path in ("/more", "/**/*.json*", "/a.parquet"):
        assert torch.equal(batches(f"memory://streamed{path}"), batches(f"{folder}/text{path}"))
    store.rm("/streamed", recursive=True)


def test_answers_that_always_break_off_add_up_to_the_file(folder, server, batches):
    server.most_bytes, path = 9000, "tars/{00000..00001}.tar"
    theirs = batches(f"{server.url}/{path}", CaptionStreamDataModule)
    assert torch.equal(theirs, batches(folder / path, CaptionStreamDataModule))
    assert len(server.asked) > 20


def test_an_outage_of_minutes_is_waited_out_and_told(folder, server, slept, batches, caplog):
    server.refusals = [503, 429, 502] * 4
    assert torch.equal(batches(f"{server.url}/text/a.parquet"), batches(folder / "text/a.parquet"))
    assert slept[0] == 7 and sum(slept) > 240 and max(slept) == 30
    assert "a.parquet: Unavailable: HTTP 503 Service Unavailable; next try in 7 s" in caplog.text


@pytest.mark.parametrize(
    ("status", "message"),
    [(503, "could not be fetched in 21 tries.* HTTP 503"), (403, "cannot be opened.* HTTP 403")],
)
def test_a_server_that_stays_away_or_refuses_is_an_error_and_no_bad_sample(
    server, tmp_path, status, message
):
    data = attached(CaptionStreamDataModule(f"{server.url}/tars", batch_size=4), tmp_path)
    data.prepare_data()
    server.refusals = [status] * 100
    with pytest.raises(ValueError, match=message):
        train(data, 1)


def test_the_proxy_of_the_environment_is_used(folder, server, batches, monkeypatch):
    """The same server plays both; as the origin, it is asked for a port where nothing listens."""
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", server.url)
    with served(folder) as gone:
        url = f"{gone.url}/text/a.parquet"
    assert torch.equal(batches(url), batches(folder / "text/a.parquet"))


def test_a_password_reaches_the_server_and_not_the_account(server, tmp_path):
    url = server.url.replace("://", "://ann:secret@") + "/text/a.parquet?signature=secret"
    data = TextStreamDataModule(url)
    data.prepare_data()
    assert {one["Authorization"] for one in server.headers} == {"Basic YW5uOnNlY3JldA=="}
    assert "secret" not in str(data.account().to_dict())


def test_a_file_that_changes_while_it_is_read_is_not_pieced_together(tmp_path, slept):
    file = put(tmp_path / "a.txt", "old " * 100_000)
    with served(tmp_path) as server, fetch.open_file(f"{server.url}/a.txt") as stream:
        server.ranges, server.most_bytes = True, 100_000
        stream.read(1000)
        file.write_text("newer " * 100_000)
        with pytest.raises(ValueError, match="changed on the server"):
            stream.read()


def test_a_store_on_a_slow_link_is_asked_for_less_at_a_time(slept, monkeypatch):
    store, content = fsspec.filesystem("memory"), bytes(range(256)) * 4000
    store.pipe_file("/slow.bin", content)

    def slowly(self, path, start, end):
        if end - start > 100_000:
            raise TimeoutError
        return content[start:end]

    monkeypatch.setattr(type(store), "cat_file", slowly)
    with fetch.open_file("memory://slow.bin") as stream:
        assert stream.read() == content
    store.rm("/slow.bin")
