"""In a long run: connections that are idle behind a NAT, keys that are revoked, other versions."""

import contextlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dd_lightning.commands import keys as keys_command
from dd_lightning.protocol.messages import PROTOCOL_VERSION
from dd_lightning.transport import frames, rendezvous, syncer_channel
from dd_lightning.transport.addresses import parse_address
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.keys import (
    LEARNER,
    OPERATOR,
    SYNCER_FILE,
    key_file,
    load_dial_keys,
    load_syncer_keys,
    new_keys,
)
from dd_lightning.transport.learner_channel import KeyRefused, LearnerChannel
from dd_lightning.transport.rendezvous import (
    ProtocolMismatch,
    Rendezvous,
    StoreServer,
    lookup,
    rendezvous_values,
)
from dd_lightning.transport.syncer_channel import SyncerChannel
from tests.support.gateway import Gateway
from tests.transport_samples import BOUND_S, all_bound, contribution, count, goodbye, until

pytestmark = [pytest.mark.integration, pytest.mark.patient]
MOST_BYTES = 3 << 20  # so that there is a connection for pieces


@pytest.fixture
def close():
    with contextlib.ExitStack() as stack:
        yield lambda thing: stack.enter_context(contextlib.closing(thing))


def admitted(syncer, learner, name=""):
    until(syncer, lambda _: all_bound(syncer, learner))
    syncer.trust(learner.session, MOST_BYTES, name)
    return learner


@contextlib.contextmanager
def behind_a_gateway(close, monkeypatch, idle_s):
    monkeypatch.setattr(frames, "KEEPALIVE_S", 0.1)
    monkeypatch.setattr(frames, "FORGOTTEN_S", 2.0)
    syncer = close(SyncerChannel("127.0.0.1"))
    with Gateway(("127.0.0.1", 0), ("127.0.0.1", syncer.port), idle_s) as gateway:
        where = Rendezvous("127.0.0.1", gateway.port)
        learner = close(LearnerChannel(where, most_bytes=MOST_BYTES, silence_s=lambda: 2.0))
        yield syncer, admitted(syncer, learner), gateway


def test_no_connection_of_an_idle_learner_is_idle_to_a_nat(close, monkeypatch):
    with behind_a_gateway(close, monkeypatch, idle_s=1.5) as (syncer, learner, gateway):
        assert learner.poll(3.0) == []  # the syncer's thread is busy meanwhile
        assert len(gateway.flows) == 3 and gateway.forgotten == []
        assert learner.send(contribution(data := bytes(MOST_BYTES)), data)
        (arrival,) = until(syncer, lambda events: learner.poll(0) or count(Arrival, 1)(events))
        assert arrival.payload == data


def test_one_forgotten_connection_ends_the_session_although_the_others_live(close, monkeypatch):
    with behind_a_gateway(close, monkeypatch, idle_s=BOUND_S) as (_, learner, gateway):
        with syncer_channel.connection_of(learner._descriptors[frames.DATA]) as data:
            gateway.forgotten += [
                f for f in gateway.flows if f[0].getpeername() == data.getsockname()
            ]
        (ended,) = until(learner, count(Disconnected, 1))
    assert "one of the connections" in ended.reason and "NAT" in ended.reason


def test_answers_to_pings_do_not_pile_up_as_unread_bytes(close, monkeypatch):
    with behind_a_gateway(close, monkeypatch, idle_s=BOUND_S) as (syncer, learner, _):
        monkeypatch.setattr(syncer_channel, "SILENT_S", 0.2)
        syncer._sessions[learner.session].heard = True
        idle = syncer._sessions[learner.session].connections[frames.PIECES[0]]
        syncer.poll(0.3)
        before = idle.taken
        until(syncer, lambda _: idle.taken > before)


# --------------------------------------------------------------------- keys


@pytest.fixture
def run(tmp_path, close):
    """A syncer's channel with keys, and what dials it with one of them."""
    new_keys(tmp_path, ["0", "operator 1"], "ann")
    keys = load_syncer_keys(tmp_path / SYNCER_FILE, tmp_path / "allowed.yaml")
    syncer = close(SyncerChannel("127.0.0.1", keys=keys))

    def dial(kind, name):
        own = load_dial_keys(key_file(tmp_path, kind, name))
        with answering(syncer):
            where = Rendezvous("127.0.0.1", syncer.port)
            learner = close(LearnerChannel(where, most_bytes=MOST_BYTES, keys=own))
        return admitted(syncer, learner, name)

    return syncer, dial


@contextlib.contextmanager
def answering(syncer):
    """A handshake needs the syncer's thread to check the key."""
    with ThreadPoolExecutor(1) as pool:
        done = threading.Event()
        polls = pool.submit(until, syncer, lambda _: done.is_set())
        try:
            yield
        finally:
            done.set()
            polls.result()


def test_a_revoked_learner_is_put_out_and_learns_why(run, tmp_path, caplog):
    syncer, dial = run
    revoked, other = dial(LEARNER, "0"), dial(LEARNER, "operator 1")
    assert keys_command.main(["revoke", "--dir", str(tmp_path), "--learners", "0"]) == 0
    (ended,) = until(syncer, count(Disconnected, 1))
    assert (ended.session, ended.revoked) == (revoked.session, True)
    assert "learner 0 at 127.0.0.1 is put out" in caplog.text
    revoked.send(goodbye("too late"))
    assert other.send(goodbye("still here"))
    events = until(syncer, count(Arrival, 1)) + syncer.poll(2 * syncer_channel.CLOSE_S)
    assert [event.session for event in events] == [other.session]
    until(revoked, count(Disconnected, 1))
    with pytest.raises(KeyRefused, match="revoked"):
        dial(LEARNER, "0")


@pytest.mark.parametrize(
    ("arguments", "said"),
    [([], "needs the ids"), (["--learners", "0,7"], "'7' is on no allow-list.*there are: 0")],
)
def test_revoking_nobody_or_a_stranger_changes_nothing(tmp_path, arguments, said):
    new_keys(tmp_path, ["0"], "ann")
    before = (tmp_path / "allowed.yaml").read_text()
    with pytest.raises(ValueError, match=said):
        keys_command.main(["revoke", "--dir", str(tmp_path), *arguments])
    assert (tmp_path / "allowed.yaml").read_text() == before


def test_only_an_operators_key_is_one(run):
    syncer, dial = run
    sessions = [dial(*who).session for who in [(OPERATOR, "ann"), (LEARNER, "operator 1")]]
    assert [syncer.key_name(one) for one in sessions] == ["operator ann", "learner operator 1"]
    assert [syncer.is_operator(one) for one in sessions] == [True, False]


# --------------------------------------------------------------------- versions


def test_both_ends_name_a_version_that_does_not_fit(close, monkeypatch, caplog):
    store = close(StoreServer("tcp://127.0.0.1:0", rendezvous_values("run", 1)))
    lookup(store.address, BOUND_S)
    assert caplog.text == ""
    old = close(
        StoreServer("tcp://127.0.0.1:0", rendezvous_values("run", 1) | {"dd/protocol": "1"})
    )
    with pytest.raises(ProtocolMismatch, match=rf"1 \(another release\).* {PROTOCOL_VERSION} "):
        lookup(old.address, BOUND_S)
    for _ in range(2):  # it does not say its protocol
        with socket.create_connection(("127.0.0.1", parse_address(store.address).port)) as asks:
            asks.sendall(rendezvous._GET_KEYS)
            assert asks.recv(1)
    (told,) = caplog.messages
    assert "at 127.0.0.1 cannot join: it speaks an unknown protocol" in told
