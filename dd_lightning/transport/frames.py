"""What both ends of the channel share: identities, limits, framing, events and ZeroMQ's monitor.

Decides what a well-formed message is; opens no socket. A message is [header] on the control
connection or [header, payload] on the data connection, decided by its type alone. Of a payload
above `PIECE_BYTES` only the header goes there, and `pieces` says how the rest travels.
"""

from __future__ import annotations

import math
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import zmq
from zmq.utils.monitor import recv_monitor_message

from dd_lightning.protocol.header_bytes import MOST_INFLATED_BYTES
from dd_lightning.protocol.messages import Message, Payload

FAILED = (
    zmq.Event.HANDSHAKE_FAILED_NO_DETAIL
    | zmq.Event.HANDSHAKE_FAILED_PROTOCOL
    | zmq.Event.HANDSHAKE_FAILED_AUTH
)
# A monitor must not watch for HANDSHAKE_FAILED_PROTOCOL. libzmq 4.3.5 also reports a damaged
# encrypted frame so, and loses that error's errno while it does. The connection then stalls, and
# the first ping after its end aborts the process ("Assertion failed: !_io_error").
REFUSED = zmq.Event.HANDSHAKE_FAILED_NO_DETAIL | zmq.Event.HANDSHAKE_FAILED_AUTH
WRONG_KEY, OTHER_MECHANISM = 0x11000001, 0x11000002  # values of HANDSHAKE_FAILED_PROTOCOL
CONTROL, DATA = b"c", b"d"
PIECES = tuple(bytes([byte]) for byte in b"01234567")  # connections that carry only pieces
PIECE_BYTES = 1 << 20  # of a payload; a cut connection loses a few of these
TOKEN_BYTES = 16
IDENTITY_BYTES = 1 + TOKEN_BYTES
HELLO = b""  # first frame on each connection: tells the syncer which session it belongs to
MAX_HEADER_BYTES = 4 << 20  # on the wire, where large ones are compressed
HEARTBEAT_S = 0.5  # ZeroMQ's own, answered by its threads however busy the syncer is
SILENCE_S = 10.0  # a control connection without any sign for so long is closed (either end)
KEEPALIVE_S = 4.0  # the syncer pings every connection, so that no NAT takes one for idle
FORGOTTEN_S = 20.0  # one connection without a byte for so long ends its session
HANDSHAKE_S = 10.0  # a connection that does not finish its greeting is closed
Buffer = bytes | bytearray | memoryview
Send = Callable[[bytes, Sequence[bytes | zmq.Frame]], bool]
"""Frames over the connection of that name; False where it takes none now."""


def readable(socket: zmq.Socket) -> bool:
    """Whether a message waits. A tenth of the cost of being told so by `zmq.Again`, which counts
    in a thread that shares its core with training."""
    return bool(socket.getsockopt(zmq.EVENTS) & zmq.POLLIN)


class Monitor:
    """Connection events of one ZeroMQ socket, in order. Used from the thread of that socket."""

    def __init__(self, context: zmq.Context, watched: zmq.Socket, events: int) -> None:
        address = f"inproc://monitor-{id(watched):x}"
        self._watched = watched
        watched.monitor(address, events)
        self.socket = context.socket(zmq.PAIR)
        # Unbounded: a full monitor would stall the I/O thread. It is drained at every poll.
        self.socket.setsockopt(zmq.RCVHWM, 0)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.connect(address)

    def drain(self) -> list[tuple[zmq.Event, int]]:
        """All (event, value) so far; value is the file descriptor of the TCP connection."""
        events = []
        while readable(self.socket):
            event = recv_monitor_message(self.socket, zmq.NOBLOCK)
            events.append((zmq.Event(event["event"]), event["value"]))
        return events

    def close(self) -> None:
        self._watched.disable_monitor()
        self.socket.close(linger=0)


class Waker:
    """Lets any thread end another thread's poll: a socket pair, its reading end in the poller."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self.reader.setblocking(False)
        self._writer.setblocking(False)
        self._lock = threading.Lock()
        self._closed = False

    def wake(self) -> None:
        """Thread-safe; does nothing once closed."""
        with self._lock:
            if self._closed:
                return
            try:
                self._writer.send(b"w")
            except BlockingIOError:
                return  # full: the poll is awake already

    def clear(self) -> bool:
        """Whether somebody woke us since the last call."""
        try:
            return bool(self.reader.recv(4096))
        except BlockingIOError:
            return False

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self.reader.close()
            self._writer.close()


@dataclass(frozen=True, slots=True)
class Arrival:
    """A message. `payload` is a view of the received frame: keep it as long as you like."""

    session: str
    message: Message
    payload: memoryview | None
    num_bytes: int  # on the wire, framing included


@dataclass(frozen=True, slots=True)
class Disconnected:
    """The session has ended; reported once. What was sent and not yet received is lost."""

    session: str
    reason: str
    begun: tuple[Message, ...] = ()  # but for these: what had come of their payloads is kept
    revoked: bool = False  # its key was taken off the allow-list, so it cannot come back


@dataclass(frozen=True, slots=True)
class Malformed:
    """Bytes that are no message of ours; they had no effect. `peer`: where they came from."""

    peer: str
    reason: str


def is_marked(connection: bytes, frames: list[zmq.Frame], mark: bytes) -> bool:
    """Whether this is a frame of the data connection that begins with `mark`, as no header does."""
    return connection == DATA and len(frames) == 1 and frames[0].buffer[:1] == mark


def split_identity(identity: bytes) -> tuple[bytes, str] | None:
    """(connection, session) of a learner's identity; None for anybody else's."""
    if len(identity) != IDENTITY_BYTES or identity[:1] not in (CONTROL, DATA, *PIECES):
        return None
    return identity[:1], identity[1:].hex()


def identity_of(role: bytes, session: str) -> bytes:
    return role + bytes.fromhex(session)


def is_hello(frames: list[zmq.Frame]) -> bool:
    """Whether this is `HELLO`. The syncer sends one to find out whether a connection is there."""
    return len(frames) == 1 and len(frames[0]) == len(HELLO)


def payload_of(message: Message) -> Payload | None:
    """The description of the bytes that travel beside this message; None if none do."""
    return getattr(message, "payload", None)


def is_cut(message: Message) -> bool:
    """Whether the payload of this message travels in pieces."""
    payload = payload_of(message)
    return payload is not None and payload.num_bytes > PIECE_BYTES


def wire_size(*sizes: int, overhead: int = 0) -> int:
    """Bytes that frames of these sizes take in ZMTP 3.1: 2 bytes of framing, 9 above 255, around
    the frame and the `overhead` that its encryption adds."""
    grown = [size + overhead for size in sizes]
    return sum(size + (2 if size <= 255 else 9) for size in grown)


def decode_frames(
    decode: Callable[[bytes | memoryview], Message], role: bytes, frames: list[zmq.Frame]
) -> tuple[Message, memoryview | None]:
    """The message in frames that came over the `role` connection, with its payload if that is not
    cut. Raises ValueError, saying why."""
    if not 1 <= len(frames) <= 2:
        raise ValueError(f"{len(frames)} frames, a message has 1 or 2")
    message = decode(frames[0].buffer)
    name = type(message).__name__
    has_payload = payload_of(message) is not None
    if (has_payload and not is_cut(message)) != (len(frames) == 2):
        raise ValueError(f"{name} {'without its' if has_payload else 'with a'} payload")
    if has_payload != (role == DATA):
        raise ValueError(f"{name} on the {'control' if role == CONTROL else 'data'} connection")
    return message, frames[1].buffer if len(frames) == 2 else None


def check_outgoing(message: Message, header: bytes, payload: Buffer | None) -> None:
    """Raises ValueError for a message that the other end would refuse: a bug or a setting."""
    name = type(message).__name__
    if (payload_of(message) is None) != (payload is None):
        wants = "no payload" if payload_of(message) is None else "a payload"
        raise ValueError(f"{name} travels with {wants}; the send call was given otherwise.")
    if len(header) > MAX_HEADER_BYTES:
        raise ValueError(
            f"The header of {name} has {len(header)} bytes, at most "
            f"{MOST_INFLATED_BYTES}, and {MAX_HEADER_BYTES} once compressed. A model with "
            "so many tensors needs shorter names, or fewer tensors: stack its experts."
        )


def limit(socket: zmq.Socket, ipv6: bool, overhead: int = 0) -> None:
    """Options that every socket of the channel has. `overhead`: of encryption, on each frame."""
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, max(PIECE_BYTES, MAX_HEADER_BYTES) + overhead)
    socket.setsockopt(zmq.HANDSHAKE_IVL, round(1000 * HANDSHAKE_S))
    socket.setsockopt(zmq.IPV6, int(ipv6))
    # the kernel's own watch, also on systems that do not tell when a connection was last heard
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, math.ceil(FORGOTTEN_S))
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, math.ceil(KEEPALIVE_S))
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, round(FORGOTTEN_S / KEEPALIVE_S))
