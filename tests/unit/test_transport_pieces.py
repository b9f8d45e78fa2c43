"""Large payloads in pieces, without sockets: whatever the order, what was sent comes out."""

from __future__ import annotations

import os
import random
from types import SimpleNamespace

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from dd_lightning.protocol import header_bytes, messages
from dd_lightning.transport import frames, pieces
from dd_lightning.transport.frames import CONTROL, DATA, PIECES
from dd_lightning.transport.pieces import KeptPayloads, Payloads, WrongPieces
from tests.transport_samples import contribution

pytestmark = pytest.mark.unit
SIZE = 1000  # of a piece, here


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(frames, "PIECE_BYTES", SIZE)
    monkeypatch.setattr(pieces, "PIECE_BYTES", SIZE)
    # `Ends` copies each piece at once, while ZeroMQ would free its frame later, in a thread.
    monkeypatch.setattr(pieces, "tracked", lambda data: (data, SimpleNamespace(done=True)))


class Ends:
    """Two ends of a session whose connections deliver when told."""

    def __init__(self, kept=None, most_bytes=100 * SIZE):
        self.connections = {name: [] for name in (CONTROL, DATA, *PIECES[:3])}
        self.answers = []
        self.sender = Payloads("s", self._take, KeptPayloads())
        self.receiver = Payloads("s", self._answer, kept or KeptPayloads(), most_bytes)
        self.came = []
        self.space = 2  # pieces, of a connection

    def _take(self, connection, parts):
        if connection in PIECES and len(self.connections[connection]) >= self.space:
            return False
        self.connections[connection].append([bytes(part) for part in parts])
        return True

    def _answer(self, connection, parts):
        self.answers += parts
        return True

    def send(self, payload):
        message = contribution(payload)
        assert self.sender.sender.send(message, messages.encode(message), payload)

    def go_on(self, number=0):
        """Send what there is space for, then let the next of some connection arrive."""
        self.sender.sender.go_on(PIECES[:3])
        full = [name for name, waiting in self.connections.items() if waiting]
        if not full:
            return False
        self.arrive(full[number % len(full)])
        return True

    def arrive(self, connection):
        parts = [zmq.Frame(part) for part in self.connections[connection].pop(0)]
        size = sum(map(len, parts))
        self.came += self.receiver.receive(connection, parts, size, messages.decode_at_syncer)

    def receive_piece(self, head, size):
        parts = [zmq.Frame(head), zmq.Frame(bytes(size))]
        self.receiver.receive(PIECES[0], parts, size, messages.decode_at_syncer)


@given(st.lists(st.integers(0, 5 * SIZE), min_size=1, max_size=6), st.integers(0, 2**32))
def test_payloads_come_whole_and_in_order_however_their_pieces_overtake_each_other(sizes, seed):
    order = random.Random(seed)
    ends, sent = Ends(), [order.randbytes(size) for size in sizes]
    for payload in sent:
        ends.send(payload)
        while ends.sender.sender.has_pieces:
            ends.go_on(order.randrange(100))
    while ends.go_on(order.randrange(100)):
        pass
    assert [bytes(one.payload) for one in ends.came] == sent
    assert ends.receiver._arriving == {}


def test_few_pieces_wait_at_an_end_that_is_busy_however_large_the_payload():
    count = 3 * pieces.WINDOW
    ends, payload = Ends(most_bytes=count * SIZE), os.urandom(count * SIZE)
    ends.space = count
    ends.send(payload)
    waiting = []
    while not ends.came:
        ends.sender.sender.go_on(PIECES[:3])
        waiting.append(sum(len(ends.connections[name]) for name in PIECES[:3]))
        assert ends.go_on()
        while ends.answers:
            word = [zmq.Frame(ends.answers.pop(0))]
            ends.sender.receive(DATA, word, 0, messages.decode_at_learner)
    assert max(waiting) == pieces.WINDOW and bytes(ends.came[0].payload) == payload


@pytest.mark.parametrize(("count", "connections", "queued"), [(90, 3, 4), (12, 3, 1), (12, 1, 4)])
def test_the_last_pieces_wait_for_whichever_connection_is_free_first(
    count, connections, queued, monkeypatch
):
    monkeypatch.setattr(pieces, "tracked", lambda data: (data, SimpleNamespace(done=False)))
    ends = Ends()
    ends.space = count
    ends.send(bytes(count * SIZE))
    ends.sender.sender.go_on(PIECES[:connections])
    assert {len(ends.connections[name]) for name in PIECES[:connections]} == {queued}


def test_payloads_do_not_pile_up_behind_one_slow_connection():
    ends, sent = Ends(most_bytes=22 * SIZE), [bytes([n]) * 22 * SIZE for n in range(24)]
    sender, left = ends.sender.sender, list(sent)

    def play(connections):
        for _ in range(1000):
            if left and not sender.has_pieces:
                ends.send(left.pop(0))
            sender.go_on(PIECES[:3])
            for name in filter(ends.connections.get, connections):
                ends.arrive(name)
            while ends.answers:
                sender.taken(ends.answers.pop(0))

    play([DATA, *PIECES[1:3]])
    assert not ends.came and len(ends.receiver.begun) <= 2 + pieces.WINDOW // 22
    play([DATA, *PIECES[:3]])
    assert [bytes(one.payload) for one in ends.came] == sent


@pytest.mark.parametrize("arrived", [0, 1, 7])
def test_what_had_arrived_before_a_cut_is_not_sent_again(arrived):
    kept, payload = KeptPayloads(), os.urandom(10 * SIZE + 1)
    first = Ends(kept)
    first.send(payload)
    first.arrive(DATA)
    for _ in range(arrived):
        first.go_on()
    first.receiver.end()

    second = Ends(kept)
    second.send(payload)
    second.arrive(DATA)
    (answer,) = second.answers
    second.sender.sender.leave_out(answer)
    pieces_sent = 0
    while second.go_on():
        pieces_sent += 1
    assert pieces_sent == 11 - arrived
    assert bytes(second.came[0].payload) == payload
    third = Ends(kept)  # nothing is kept of what became whole
    third.send(payload)
    third.arrive(DATA)
    assert third.answers == []


def test_what_nobody_sends_again_is_forgotten():
    now = [0.0]
    kept = KeptPayloads(lambda: now[0])
    kept.put("a", pieces.ArrivingPayload(2 * SIZE))
    now[0] = pieces.KEPT_S + 1
    assert kept.take("a", 2 * SIZE) is None
    for number in range(pieces.MOST_KEPT + 5):
        kept.put(str(number), pieces.ArrivingPayload(2 * SIZE))
    assert kept.take("4", 2 * SIZE) is None and kept.take("5", 2 * SIZE) is not None
    assert kept.take("6", 3 * SIZE) is None


def test_what_a_learner_has_given_up_takes_no_memory_beside_its_next_payload():
    kept = KeptPayloads()
    for learner, byte in (("0", b"a"), ("1", b"b"), ("0", b"c")):
        ends = Ends(kept)
        ends.receiver.learner = learner
        ends.send(byte * 3 * SIZE)
        ends.arrive(DATA)
        ends.go_on()
        ends.receiver.end()
    assert [bytes(one.data[:1]) for *_, one in kept._kept.values()] == [b"b", b"c"]


def test_a_payload_above_the_limit_takes_no_memory():
    ends = Ends(most_bytes=3 * SIZE)
    ends.send(bytes(3 * SIZE + 1))
    with pytest.raises(WrongPieces, match="at most 3000"):
        ends.arrive(DATA)
    head = header_bytes.seal(pieces._HEAD.pack(1, 10**15, 0))
    with pytest.raises(WrongPieces, match="at most 3000"):
        ends.receive_piece(head, SIZE)


@pytest.mark.parametrize(("offset", "size"), [(1, SIZE), (0, SIZE - 1), (3 * SIZE, SIZE)])
def test_a_piece_that_does_not_fit_is_refused(offset, size):
    head = header_bytes.seal(pieces._HEAD.pack(1, 3 * SIZE, offset))
    with pytest.raises(WrongPieces):
        Ends().receive_piece(head, size)


def test_small_models_open_no_connections_for_pieces(monkeypatch):
    monkeypatch.undo()
    assert pieces.connections_for(1 << 20) == ()
    assert len(pieces.connections_for(2 << 20)) == 1
    assert len(pieces.connections_for(1 << 40)) == len(PIECES)


@pytest.mark.parametrize("answer", [b"", b"\1\0", b"\1\0\0\0\1", b"\1\0\0\0" + bytes(9)])
def test_a_list_of_pieces_of_a_wrong_length_is_refused(answer):
    ends = Ends()
    ends.send(bytes(3 * SIZE))
    with pytest.raises(WrongPieces):
        ends.sender.sender.leave_out(header_bytes.seal(answer))
