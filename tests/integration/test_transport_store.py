"""The rendezvous store: what a lookup finds, how long it may take, what strangers can do."""

from __future__ import annotations

import errno
import os
import random
import socket
import threading
from datetime import timedelta

import pytest

from dd_lightning.transport import rendezvous as store_server
from dd_lightning.transport.addresses import free_pair, parse_address
from dd_lightning.transport.rendezvous import (
    ProtocolMismatch,
    Rendezvous,
    RendezvousError,
    RendezvousTimeout,
    StoreServer,
    lookup,
    rendezvous_values,
)
from tests.transport_samples import free_port, open_descriptors, silent_port

pytestmark = [pytest.mark.integration, pytest.mark.patient]
LOOKUP_S = 60.0
BABBLE_S = 3.0  # where the answer never makes sense, so that all of it may be waited
FOUND = Rendezvous("127.0.0.1", 4321, "")


@pytest.fixture
def store():
    server = StoreServer("tcp://127.0.0.1:0", rendezvous_values("run-1", 4321))
    yield server
    server.close()


def dial(store):
    where = parse_address(store.address)
    return socket.create_connection((where.host, where.port), LOOKUP_S)


def test_a_lookup_finds_what_is_served(store):
    assert not store.address.endswith(":0")
    assert lookup(store.address, LOOKUP_S) == FOUND
    far = StoreServer("tcp://127.0.0.1:0", rendezvous_values("run-1", 99, "print", "far.example"))
    expected = Rendezvous("far.example", 99, "print")
    assert lookup(far.address, LOOKUP_S) == expected
    far.close()


def test_torchs_own_client_reads_it_and_cannot_write(store):
    from torch.distributed import TCPStore

    where = parse_address(store.address)
    options = {"is_master": False, "wait_for_workers": False, "timeout": timedelta(seconds=5)}
    client = TCPStore(where.host, where.port, **options)
    values = rendezvous_values("run-1", 4321)
    assert {key: client.get(key).decode() for key in values} == values
    client.set("dd/channel_port", "1")
    with pytest.raises(RuntimeError):
        client.get("dd/channel_port")  # the connection is closed
    with pytest.raises(RuntimeError):
        TCPStore(where.host, where.port, **options).delete_key("dd/run_id")
    assert lookup(store.address, LOOKUP_S) == FOUND


def test_it_listens_on_its_address_only(store):
    port = parse_address(store.address).port
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", port), 1.0).close()


@pytest.mark.parametrize(
    ("key", "value", "error", "cause"),
    [
        ("dd/channel_port", "", RendezvousError, "not a port"),
        ("dd/channel_port", "70000", RendezvousError, "not a port"),
        ("dd/protocol", "77", ProtocolMismatch, "protocol 77.*Install the same version"),
        ("dd/run_id", "", RendezvousError, "run_id is empty"),
        ("dd/run_id", "a\nb", RendezvousError, "nonsense"),
        ("dd/run_id", "\u00e9", RendezvousError, "nonsense|empty"),
        ("dd/run_id", "x" * 1000, RendezvousError, "nonsense"),
        ("dd/run_id", "x" * 1_000_000, RendezvousError, "sent over"),
    ],
)
def test_nonsense_in_the_store_is_named(key, value, error, cause):
    store = StoreServer("tcp://127.0.0.1:0", rendezvous_values("run-1", 4321) | {key: value})
    with pytest.raises(error, match=cause) as caught:
        lookup(store.address, LOOKUP_S)
    assert store.address in str(caught.value)
    store.close()


def test_strangers_harm_nobody(store, monkeypatch):
    """Garbage, questions of any length, and connections that say nothing."""
    monkeypatch.setattr(store_server, "MOST_CONNECTIONS", 50)
    long = b"\x06" + b"\xff" * 8 + (b"\xff" * 8 + b"x" * 256) * 100
    for said in (os.urandom(1 << 16), b"\xff", b"\x06" + b"\xff" * 500, long, b"\x03" * 1000):
        with dial(store) as raw:
            try:
                raw.sendall(said)
                raw.shutdown(socket.SHUT_WR)
                assert raw.recv(1) == b""
            except OSError as error:  # a reset, which `shutdown` reports as ENOTCONN
                assert isinstance(error, ConnectionError) or error.errno == errno.ENOTCONN
    silent = [dial(store) for _ in range(50)]
    with pytest.raises(RendezvousError, match="closed the connection"):
        lookup(store.address, LOOKUP_S)
    for connection in silent:
        connection.close()
    while True:  # as a learner does
        try:
            assert lookup(store.address, LOOKUP_S) == FOUND
            break
        except RendezvousError:
            continue


def test_a_connection_ends_after_its_time(store, monkeypatch):
    monkeypatch.setattr(store_server, "LONGEST_S", 0.05)
    with dial(store) as silent:
        assert silent.recv(1) == b""


def test_closed_and_silent_ports_are_bounded():
    closed = free_port()
    with pytest.raises(RendezvousError, match=f"127.0.0.1:{closed}: Connection refused"):
        lookup(f"tcp://127.0.0.1:{closed}", LOOKUP_S)
    with (
        silent_port() as silent,
        pytest.raises(RendezvousTimeout, match=f"127.0.0.1:{silent}: no answer"),
    ):
        lookup(f"tcp://127.0.0.1:{silent}", 0.5)


def test_a_server_that_closes_or_babbles():
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer(data):
            connection, _ = server.accept()
            with connection:
                connection.recv(100)
                try:
                    connection.sendall(data)
                except ConnectionError:
                    return

        for data, cause in ((b"", "closed the connection"), (b"\xff" * (1 << 20), "127.0.0.1")):
            thread = threading.Thread(target=answer, args=(data,))
            thread.start()
            with pytest.raises(OSError, match=cause) as caught:
                lookup(f"tcp://127.0.0.1:{server.getsockname()[1]}", BABBLE_S)
            assert isinstance(caught.value, RendezvousError | RendezvousTimeout)
            thread.join(LOOKUP_S)


def test_an_attempt_that_fails_prints_nothing(capfd):
    """Torch's own client prints stack traces, one for each attempt of a learner that waits."""
    with silent_port() as silent, pytest.raises(RendezvousTimeout):
        lookup(f"tcp://127.0.0.1:{silent}", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as server:
        closing = threading.Thread(target=lambda: server.accept()[0].close())
        closing.start()
        with pytest.raises(RendezvousError, match="closed the connection"):
            lookup(f"tcp://127.0.0.1:{server.getsockname()[1]}", LOOKUP_S)
        closing.join()
    assert capfd.readouterr() == ("", "")


def test_a_port_in_use_and_an_open_host(store):
    port = parse_address(store.address).port
    with pytest.raises(OSError, match=f"Stop what uses port {port}"):
        StoreServer(store.address, {})
    with pytest.raises(ValueError, match="insecure: true"):
        StoreServer("tcp://0.0.0.0:0", {})


def test_close_frees_the_address_also_of_open_connections():
    descriptors, threads = open_descriptors(), threading.active_count()
    server = StoreServer("tcp://127.0.0.1:0", rendezvous_values("run-1", 4321))
    with dial(server) as silent:
        lookup(server.address, LOOKUP_S)  # so the one before it is accepted
        server.close()
        assert silent.recv(1) == b""
    assert (open_descriptors(), threading.active_count()) == (descriptors, threads)
    with socket.create_server(("127.0.0.1", parse_address(server.address).port)):
        pass


def test_free_pairs_are_apart_from_outgoing_connections_and_do_not_follow_the_seed():
    ports = set()
    for _ in range(20):
        random.seed(0)
        ports.add(free_pair("127.0.0.1"))
    assert len(ports) > 1
    assert max(ports) + 1 < 32768  # where Linux begins to give them to outgoing connections
