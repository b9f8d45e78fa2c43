"""What is a well-formed message, on frames alone."""

from __future__ import annotations

import math
import tracemalloc
import zlib

import pytest
import zmq

from dd_lightning.protocol import header_bytes, messages
from dd_lightning.protocol.header_bytes import checksum, seal
from dd_lightning.protocol.messages import Progress, decode_at_syncer, encode
from dd_lightning.transport import frames
from dd_lightning.transport.frames import CONTROL, DATA
from tests.transport_samples import contribution, describe, from_learner, from_syncer, goodbye

pytestmark = pytest.mark.unit
DATA_BYTES = b"12345678"


def decode(role, *parts):
    return frames.decode_frames(decode_at_syncer, role, [zmq.Frame(part) for part in parts])


def test_samples_cover_every_type_of_message():
    for samples, union in (
        (from_learner(b""), messages.TO_SYNCER),
        (from_syncer(b""), messages.TO_LEARNER),
    ):
        assert {type(message) for message, _ in samples} == set(union.__args__)


def test_a_message_and_its_payload():
    message = contribution(DATA_BYTES)
    decoded, payload = decode(DATA, encode(message), DATA_BYTES)
    assert decoded == message
    assert payload is not None and bytes(payload) == DATA_BYTES
    assert decode(CONTROL, encode(goodbye())) == (goodbye(), None)


@pytest.mark.parametrize(
    ("role", "parts", "cause"),
    [
        (CONTROL, [], "0 frames"),
        (DATA, [b"a", b"b", b"c"], "3 frames"),
        (CONTROL, [seal(b"\xc1garbage")], "malformed"),
        (CONTROL, [b"\xc1garbage"], "checksum"),
        (CONTROL, [seal(b"xgarbage")], "compressed header is malformed"),
        (CONTROL, [encode(from_syncer(b"")[2][0])], "Invalid value"),
        (DATA, [encode(contribution(DATA_BYTES))], "without its payload"),
        (CONTROL, [encode(goodbye()), b"x"], "with a payload"),
        (CONTROL, [encode(contribution(DATA_BYTES)), DATA_BYTES], "on the control connection"),
        (DATA, [encode(goodbye())], "on the data connection"),
    ],
)
def test_anything_else_is_refused_with_its_cause(role, parts, cause):
    with pytest.raises(ValueError, match=cause):
        decode(role, *parts)


def test_a_header_is_inflated_only_so_far(monkeypatch):
    monkeypatch.setattr("dd_lightning.protocol.header_bytes.MOST_INFLATED_BYTES", 1 << 16)
    bomb = seal(zlib.compress(bytes(1 << 23)))
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="does not end within 65536 bytes"):
            decode(CONTROL, bomb)
        assert tracemalloc.get_traced_memory()[1] < 1 << 22
    finally:
        tracemalloc.stop()


def test_no_flipped_bit_of_a_header_passes():
    header = encode(goodbye())
    for bit in range(8 * len(header)):
        flipped = bytearray(header)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises(header_bytes.Corrupt):
            decode(CONTROL, bytes(flipped))


@pytest.mark.parametrize(
    "wrong",
    [
        {"step_seconds": (math.nan,)},
        {"step_seconds": (-1.0,)},
        {"seconds_stepping": math.inf},
        {"rtt_ms": math.nan},
        {"step": -1},
        {"odometer": 2**63},
    ],
)
def test_figures_that_no_learner_has_are_refused(wrong):
    right = {"generation": 1, "step": 2, "odometer": 3}
    assert decode(CONTROL, encode(Progress(**right)))[0] == Progress(**right)
    with pytest.raises(ValueError, match=r"Expected `(float|int)` [<>]="):
        decode(CONTROL, encode(Progress(**right | wrong)))


def test_a_shape_that_no_tensor_has_is_refused():
    tensors = (messages.TensorInfo("w", (-2, -3)),)
    join = messages.Join(learner="0", incarnation="a", number=1, tensors=tensors)
    with pytest.raises(ValueError, match="Expected `int` >= 0"):
        decode(CONTROL, encode(join))


def test_checksums():
    assert describe(DATA_BYTES).digest == checksum(DATA_BYTES) != checksum(DATA_BYTES[1:])
    assert checksum(b"") == "2d06800538d394c2"  # XXH3's own value


def test_identities():
    session = "ab" * 16
    for role in (CONTROL, DATA, *frames.PIECES):
        assert frames.split_identity(frames.identity_of(role, session)) == (role, session)
    for identity in (b"", b"\x00abcd", b"c" + bytes(15), b"d" + bytes(17), b"x" + bytes(16)):
        assert frames.split_identity(identity) is None


def test_outgoing_messages_that_the_other_end_would_refuse():
    message = contribution(DATA_BYTES)
    with pytest.raises(ValueError, match="travels with a payload"):
        frames.check_outgoing(message, b"", None)
    with pytest.raises(ValueError, match="travels with no payload"):
        frames.check_outgoing(goodbye(), b"", b"x")
    with pytest.raises(ValueError, match="header of Goodbye"):
        frames.check_outgoing(goodbye(), bytes(frames.MAX_HEADER_BYTES + 1), None)
    frames.check_outgoing(message, b"", DATA_BYTES)


def test_wire_size_counts_framing():
    assert frames.wire_size() == 0
    assert frames.wire_size(0) == 2
    assert frames.wire_size(255, 256) == 257 + 265
