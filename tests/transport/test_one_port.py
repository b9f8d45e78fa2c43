"""Learners reach the syncer through one port: mapped to another number, or behind a proxy."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from dd_lightning.errors import SettingError
from dd_lightning.protocol.messages import Released
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.settings import parse
from dd_lightning.transport.addresses import parse_address
from dd_lightning.transport.frames import Arrival, Disconnected, Malformed
from dd_lightning.transport.keys import load_dial_keys, new_keys, revoke_keys
from dd_lightning.transport.learner_channel import KeyRefused, LearnerChannel
from dd_lightning.transport.proxies import ProxyError, configured_proxy
from dd_lightning.transport.rendezvous import lookup
from tests.support.proxies import dialogue, forwarder, real_proxy
from tests.syncer_process import until as wait_until
from tests.transport_samples import (
    BOUND_S,
    all_bound,
    contribution,
    count,
    fragment,
    free_port,
    goodbye,
    silent_port,
    until,
)

pytestmark = [pytest.mark.integration, pytest.mark.patient]
DATA = os.urandom(9 << 20)
FAR = "tcp://syncer.invalid:443"  # only the proxy knows this name
HTTP = b"1.1" if sys.version_info >= (3, 12) else b"1.0"
CONNECT = b"CONNECT syncer.invalid:443 HTTP/%s\r\nHost: syncer.invalid:443\r\n" % HTTP
SOCKS = b"\5\1\0\3\x0esyncer.invalid\1\xbb"
SOCKS_OK = b"\5\0\0\1" + bytes(6)


class Home:
    """A syncer's ports, with keys."""

    def __init__(self, folder, close):
        self.keys = folder / "keys"
        new_keys(self.keys, ["0"], "me")
        (folder / "syncer").mkdir()
        keys = ["--key", f"{self.keys}/syncer.key", "--allow", str(self.keys)]
        settings = parse(["--run-dir", str(folder), *keys, "run_id=r"])
        listening = SyncerRuntime().listen(settings, settings.config, close)
        self.channel, self.address = listening.channel, listening.address
        self.port, self.events = parse_address(self.address).port, []

    def dial(self, address):
        options = {"most_bytes": len(DATA), "keys": load_dial_keys(self.keys / "learner-0.key")}
        with ThreadPoolExecutor(1) as pool:
            found = lookup(address, BOUND_S)
            dialled = pool.submit(LearnerChannel, found, connect_timeout_s=BOUND_S, **options)
            self.events += until(self.channel, lambda _: dialled.done())
        learner = dialled.result()
        until(self.channel, lambda _: all_bound(self.channel, learner))
        self.channel.trust(learner.session, len(DATA))
        return contextlib.closing(learner)

    def exchange(self, address):
        """A payload each way, and a goodbye. Returns the host that the syncer has seen."""
        with self.dial(address) as learner:
            assert learner.send(contribution(DATA), DATA)
            assert self.channel.send(learner.session, fragment(DATA), DATA)
            came = []
            up = until(self.channel, lambda up: came.extend(learner.poll(0)) or (up and came))
            assert [bytes(one.payload) == DATA for one in up + came] == [True, True]
            assert learner.send(goodbye())
        last = until(self.channel, count(Disconnected, 1))
        assert [one.message for one in last if isinstance(one, Arrival)] == [goodbye()]
        return self.channel.peer_address(learner.session)


@pytest.fixture
def home(tmp_path):
    connections = psutil.Process().net_connections
    before, threads = len(connections()), set(threading.enumerate())
    with contextlib.ExitStack() as close:
        yield Home(tmp_path, close)
    wait_until(lambda: len(connections()) <= before)
    assert not {"store", "proxy"} & {one.name for one in set(threading.enumerate()) - threads}


@pytest.mark.parametrize("has_splice", [True, False])
def test_one_mapped_port_carries_all_and_the_peer_is_known(home, monkeypatch, has_splice):
    if not has_splice:
        monkeypatch.delattr(os, "splice")
    with forwarder(home.port, source="127.0.0.9") as outside:
        assert home.exchange(f"tcp://{outside}") == "127.0.0.9"


def test_the_last_message_of_a_syncer_arrives(home):
    with forwarder(home.port) as outside, home.dial(f"tcp://{outside}") as learner:
        home.channel.send(learner.session, Released(generation=1))
        home.channel.close_session(learner.session)
        came = []
        until(home.channel, lambda _: came.extend(learner.poll(0)) or count(Disconnected, 1)(came))
        assert came[0].message == Released(generation=1)


def test_a_wrong_key_is_named_at_both_ends(home):
    revoke_keys(home.keys, ["0"])
    with forwarder(home.port, source="127.0.0.9") as outside:
        with pytest.raises(KeyRefused, match=f"^tcp://{outside}: the syncer does not let in.*$"):
            home.dial(f"tcp://{outside}")

        def is_named(one: Malformed) -> bool:
            return one.peer.startswith("127.0.0.9:") and "allow-list" in one.reason

        until(home.channel, lambda events: any(map(is_named, home.events + events)))


@pytest.mark.parametrize(
    ("prefix", "turns"),
    [
        ("", [(CONNECT + b"\r\n", b"HTTP/1.0 200 Connection established\r\nVia: x\r\n\r\n")]),
        (
            "http://a:b%40@",
            [(CONNECT + b"Proxy-Authorization: Basic YTpiQA==\r\n\r\n", b"HTTP/1.1 200\r\n\r\n")],
        ),
        ("socks5h://", [(b"\5\1\0", b"\5\0"), (SOCKS, b"\5\0\0\3\2me\0\0")]),
        (
            "socks5://a:%C3%A9@",
            [(b"\5\2\0\2", b"\5\2"), (b"\1\1a\2\xc3\xa9", b"\1\0"), (SOCKS, SOCKS_OK)],
        ),
        ("socks5://a:b@", [(b"\5\2\0\2", b"\5\2"), (b"\1\1a\1b", b"\1\0"), (SOCKS, SOCKS_OK)]),
    ],
)
def test_through_a_proxy(home, monkeypatch, prefix, turns):
    with forwarder(home.port, dialogue(*turns), source="127.0.0.9") as proxy:
        monkeypatch.setenv("DD_PROXY", f" {prefix}{proxy}/\n")
        assert home.exchange(FAR) == "127.0.0.9"


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_through_a_real_proxy(home, monkeypatch, tmp_path, scheme):
    with real_proxy(scheme, tmp_path, "ada", "right") as proxy:
        monkeypatch.setenv("DD_PROXY", f"{scheme}://ada:right@{proxy}")
        home.exchange(home.address)
        monkeypatch.setenv("DD_PROXY", f"{scheme}://ada:wrong@{proxy}")
        with pytest.raises(ProxyError, match="USER:PASSWORD"):
            lookup(home.address, BOUND_S)


@pytest.mark.parametrize(
    ("scheme", "turns", "cause"),
    [
        ("http", [(CONNECT + b"\r\n", b"HTTP/1.1 403 Forbidden\r\n\r\n")], "403 Forbidden"),
        ("http", [(CONNECT + b"\r\n", b"HTTP/1.1 407 Login\r\n\r\n")], "USER:PASSWORD"),
        ("http", [(CONNECT + b"\r\n", b"SSH-2.0\r\n\r\n")], "not HTTP"),
        ("http", [(CONNECT + b"\r\n", b"")], "closed connection"),
        ("socks5", [(b"\5\1\0", b"\5\xff")], "USER:PASSWORD"),
        ("socks5", [(b"\5\1\0", b"\5\0"), (SOCKS, b"\5\2\0\1")], "not allowed by its rules"),
    ],
)
def test_a_proxy_that_refuses_gives_one_line(monkeypatch, scheme, turns, cause):
    with forwarder(0, dialogue(*turns, connects=False)) as proxy:
        monkeypatch.setenv("DD_PROXY", f"{scheme}://{proxy}")
        with pytest.raises(ProxyError, match=f"^{FAR}: the proxy {scheme}://{proxy} .*{cause}.*$"):
            lookup(FAR, BOUND_S)


@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_a_proxy_that_is_away_or_silent_is_named_without_its_password(monkeypatch, scheme):
    with silent_port() as silent:
        for port, cause in ((free_port(), "Connection refused"), (silent, "no answer within")):
            monkeypatch.setenv("DD_PROXY", f"{scheme}://ada:secret@127.0.0.1:{port}")
            with pytest.raises(ProxyError, match=cause) as caught:
                lookup(FAR, 0.1)
            assert "secret" not in f"{caught.value} {configured_proxy()!r}"


@pytest.mark.parametrize("text", ["ftp://a:secret@p:1", "a:secret/x@p", "http://p:x", "socks5://"])
def test_a_proxy_that_cannot_be_read_is_a_wrong_setting(monkeypatch, text):
    monkeypatch.setenv("DD_PROXY", text)
    with pytest.raises(SettingError, match=r"DD_PROXY is .*allowed: http") as caught:
        configured_proxy()
    assert "secret" not in str(caught.value)


def test_a_failed_dial_mentions_the_usual_variable(monkeypatch):
    def unreachable(*_):
        raise OSError(101, "Network is unreachable")

    monkeypatch.setattr(socket, "create_connection", unreachable)
    monkeypatch.setenv("https_proxy", "http://proxy.invalid:3128")
    with pytest.raises(OSError, match=r"^tcp.*unreachable.*DD_PROXY=\$https_proxy\.$"):
        lookup(FAR, BOUND_S)
