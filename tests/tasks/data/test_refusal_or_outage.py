"""A refused login is sent once, a busy hub is waited for, and only one rank asks the hub."""

import contextlib
import urllib.error
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dd_lightning.errors import OutageError, SettingError
from dd_lightning.launch.sites.uplink import Uplink
from dd_lightning.records.site_reports import SiteReport
from dd_lightning.tasks.data import fetch, hub_datasets
from dd_lightning.tasks.models import hub
from dd_lightning.tasks.streaming import TextStreamDataModule
from dd_lightning.transport import proxies
from dd_lightning.transport.addresses import Address
from tests.support.proxies import forwarder
from tests.support.streamed_data import write_texts

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
BUSY = urllib.error.URLError("too many requests")
BUSY.code = 429


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(fetch, "RETRY_AFTER_S", 0.0)
    monkeypatch.setattr(proxies, "_refused_logins", {})
    monkeypatch.setattr(hub_datasets, "_listings", {})


@contextlib.contextmanager
def answering(*answers):
    """Yield a server's address, and the list of its connections."""
    seen = []

    def greet(client):
        seen.append(client)
        for answer in answers:
            client.recv(4096)
            client.sendall(answer)

    with forwarder(0, greet) as address:
        yield address, seen


@pytest.mark.parametrize(
    ("scheme", "answers"), [("http", [b"HTTP/1.1 407 No\r\n\r\n"]), ("socks5", [b"\5\2", b"\1\1"])]
)
def test_a_password_that_the_proxy_refuses_is_sent_once(monkeypatch, tmp_path, scheme, answers):
    with answering(*answers) as (address, seen):
        monkeypatch.setenv("DD_PROXY", f"{scheme}://me:expired@{address}")
        with pytest.raises(PermissionError):
            proxies.Tunnels(proxies.configured_proxy(), Address("127.0.0.1", 9), 4, 30)
        with pytest.raises(SettingError, match="USER:PASSWORD"):
            Uplink(lambda: f"tcp://{address}", None, tmp_path, SiteReport).report(30)
    assert len(seen) == 1


def test_a_busy_proxy_is_an_outage(monkeypatch, tmp_path):
    with answering(b"HTTP/1.1 429 Later\r\n\r\n") as (address, seen):
        monkeypatch.setenv("DD_PROXY", f"http://me:right@{address}")
        for _ in range(2):
            with pytest.raises(OutageError):
                Uplink(lambda: f"tcp://{address}", None, tmp_path, SiteReport).report()
    assert len(seen) == 2


@pytest.mark.parametrize(("scheme", "status"), [("https", 407), ("http", 407), ("http", 401)])
def test_a_login_for_data_is_sent_once(monkeypatch, scheme, status):
    with answering(b"HTTP/1.1 %d No\r\n\r\n" % status) as (address, seen):
        monkeypatch.setenv(f"{scheme}_proxy", f"http://me:expired@{address}")
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(SettingError, match="https_proxy" if status == 407 else "a login"):
            fetch.file_info(f"{scheme}://me:wrong@{address}/a.txt")
    assert len(seen) == 1


def test_rank_zero_waits_for_a_busy_hub_and_lists_for_all_ranks(monkeypatch, tmp_path):
    file = str(write_texts(tmp_path / "a.jsonl", ["words"]))
    builder = Mock(config=Mock(data_files={"train": [file]}), base_path=str(tmp_path))
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("datasets.load_dataset_builder", load := Mock(side_effect=[BUSY, builder]))
    sent = []
    strategy = SimpleNamespace(broadcast=lambda value: sent.append(value) or sent[0])
    for rank in range(2):
        hub_datasets._listings.clear()  # as in a process of its own
        data = TextStreamDataModule("owner/set", validation=False)
        data.trainer = SimpleNamespace(world_size=2, strategy=strategy)
        if rank == 0 or data.prepare_data_per_node:
            data.prepare_data()
        data.setup("fit")
        assert [one.url for one in data.sources.train[0].files] == [file]
    assert load.call_count == 2


@pytest.mark.parametrize(("status", "error"), [(403, fetch.Inaccessible), (503, ConnectionError)])
def test_a_missing_folder_is_awaited_only_from_a_busy_hub(monkeypatch, tmp_path, status, error):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fetch, "retried", lambda _, call: call())
    monkeypatch.setattr("huggingface_hub.utils._http.time.sleep", lambda _: None)
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    with answering(b"HTTP/1.1 %d No\r\nConnection: close\r\n\r\n" % status) as (address, _):
        monkeypatch.setattr("datasets.config.HF_ENDPOINT", f"http://{address}")
        with pytest.raises(error):
            TextStreamDataModule("data/train").prepare_data()


def test_a_model_waits_only_for_a_hub_that_has_answered():
    assert hub.patiently(Mock(side_effect=[BUSY, BUSY, "model"]), "owner/name") == "model"
    with pytest.raises(ConnectionError):
        hub.patiently(Mock(side_effect=[ConnectionError(), "model"]), "owner/name")
