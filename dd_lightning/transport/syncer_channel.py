"""The syncer's end of the channel: one ROUTER socket, some connections per learner session.

Decides which session a message belongs to and when a session has ended; not what a message means.
All calls but `wake` come from one thread. Nothing here blocks except `poll`, for its timeout.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import socket
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import zmq

from dd_lightning.protocol import header_bytes, messages
from dd_lightning.protocol.header_bytes import Corrupt
from dd_lightning.protocol.messages import Message
from dd_lightning.transport import frames
from dd_lightning.transport.addresses import (
    Address,
    family_of,
    host_and_port,
    require_loopback,
    unmapped,
)
from dd_lightning.transport.frames import (
    CONTROL,
    DATA,
    FAILED,
    MAX_HEADER_BYTES,
    PIECES,
    REFUSED,
    Arrival,
    Buffer,
    Disconnected,
    Malformed,
    Monitor,
    Waker,
)
from dd_lightning.transport.keys import (
    OPERATOR,
    OVERHEAD_BYTES,
    SYNCER,
    KeyChecker,
    SyncerKeys,
    secure_listener,
)
from dd_lightning.transport.pieces import KeptPayloads, Payloads, WrongPieces
from dd_lightning.transport.relay import limit_buffers
from dd_lightning.transport.tcp import connection_of, prefer_bbr, tcp_info

log = logging.getLogger(__name__)

SWEEP_S = 0.1  # between two looks
SILENT_S = 30.0  # a connection whose session has said nothing of ours for so long is closed
MOST_SILENT = 2048  # such connections at a time; the oldest are closed
MOST_UNREAD_BYTES = MAX_HEADER_BYTES + (1 << 20)  # of one that was not let in: a Join fits
MOST_STRANGE_BYTES = 64 << 20  # of all those together
CONTROL_UNREAD_BYTES = 8 * MAX_HEADER_BYTES  # of a learner's control connection
OWN_BYTES = 4096  # of ZeroMQ itself between two messages
MOST_FRAMES = 4  # kept of a message: identity, two, and one too many
MOST_ODD = 20  # messages of one session
MAX_BATCH = 256  # messages per poll
BATCH_S = 0.05  # and so long: on a busy machine pieces may come as fast as they are read
SEND_QUEUE = 256  # control messages per connection; payloads: one per session
# Messages per connection that are not polled yet: no limit, `ConnectionLimits` bounds the bytes.
# At a limit libzmq stops reading, and if the connection breaks then, it may abort the process
# ("Assertion failed: !_io_error", libzmq 4.3.5).
RECEIVE_QUEUE = 0
ENDED_KEPT = 1024  # ended sessions whose byte counts are still known
CLOSE_S = 0.2  # between `close_session` and the close, for what was just sent to leave
# A learner closes all its connections at once, and any of them can overtake its goodbye. So the
# control connection is read for so long after another one has closed, unless it closes too.
LAST_WORDS_S = 2.0
RETRY_S = 0.005  # how often a payload on its way is looked at: its pieces, or a send that waits
Event = Arrival | Disconnected | Malformed


@dataclass(slots=True, eq=False)
class Connection:
    """One accepted TCP connection."""

    fd: int
    peer: str  # host:port, or "unknown" if it was gone before we could ask
    identity: bytes = b""  # until its first frame has been read
    session: Session | None = None  # while it lives
    closed: bool = False
    fault: int | None = None  # that ended the handshake: ZeroMQ's number, 0 where it has none
    opened_s: float = field(default_factory=time.monotonic)
    taken: int = 0  # bytes of it that have been read, as TCP counts them
    read: bool = False  # since `taken` was last set right
    settled_s: float = field(default_factory=time.monotonic)  # when that was
    verdict: str = ""  # why we close it
    told: bool = False  # of that
    relay: str = ""  # host:port that ZeroMQ sees in place of `peer`, if the store relays it


class Connections:
    """Which TCP connection of a ROUTER carries which session, by file descriptor.

    ZeroMQ hides disconnects: only the socket monitor tells, by descriptor, and descriptors are used
    again. So the order matters: the monitor is drained before a new identity is bound, and a
    connection that closed unnamed is kept until every frame received before has been read. Not so
    if its handshake failed: no frame of it can come, and the next on its descriptor may be a
    learner.
    """

    def __init__(self) -> None:
        self.origins: dict[str, str] = {}
        self._open: dict[int, Connection] = {}
        self._unnamed: list[Connection] = []  # closed before their first frame was read
        self._gone: set[tuple[bytes, int]] = set()  # named and closed; frames may still be read
        self._fault: int | None = None  # of the connection that closes next
        self._denied = 0  # handshakes that the allow-list ended and whose close is still to come

    @property
    def open(self) -> list[Connection]:
        """Those that have not closed, in order of arrival."""
        return list(self._open.values())

    def feed(self, events: list[tuple[zmq.Event, int]]) -> list[Connection]:
        """Takes monitor events in order; returns the named connections that have closed."""
        closed = []
        for event, value in events:  # the value is a descriptor, but for a failed handshake
            if event == zmq.Event.HANDSHAKE_FAILED_AUTH:
                self._denied += 1  # the other end is told, and closes
                continue
            if event & FAILED:
                self._fault = value if event == zmq.Event.HANDSHAKE_FAILED_PROTOCOL else 0
                continue
            fault, self._fault = self._fault, None
            # an ACCEPTED without a close before it would mean a lost event: the old one is gone
            old = self._open.pop(value, None)
            if old is not None:
                if not old.identity and fault is None and self._denied:
                    self._denied, fault = self._denied - 1, 0
                old.closed, old.fault = True, fault
                (closed if old.identity else self._unnamed).append(old)
            if event == zmq.Event.ACCEPTED:
                new = self._open[value] = Connection(value, "unknown")
                with contextlib.suppress(OSError, ValueError), connection_of(value) as accepted:
                    new.peer = _peer_of(accepted)
                    if origin := self.origins.get(new.peer):
                        new.peer, new.relay = origin, new.peer
                        limit_buffers(accepted)
        if self._denied and all(c.identity for c in self._open.values()):
            self._denied = 0  # those have closed
        self._gone.update((connection.identity, connection.fd) for connection in closed)
        return closed

    def bind(self, identity: bytes, fd: int, is_there: Callable[[], bool]) -> Connection | None:
        """Names the connection whose first frame came over `fd`; None if it is unknown.

        Args:
            is_there: whether the sender is still connected. Asked where the descriptor has had
                another connection just before: the frames of the two are read in any order.
        """
        if (identity, fd) in self._gone:
            return None
        earlier = next((c for c in self._unnamed if c.fd == fd and c.fault is None), None)
        found = self._open.get(fd)
        if earlier is not None and (found is None or not is_there()):
            found = earlier
            self._unnamed.remove(earlier)
            self._gone.add((identity, fd))
        elif found is None or found.identity == identity:
            return None
        elif found.identity:
            found.verdict = "it was taken for a connection that had just closed"  # it dials again
            return None
        found.identity = identity
        return found

    def take_unnamed(self) -> list[Connection]:
        """Those that closed without a frame; call once all frames have been read."""
        unnamed, self._unnamed = self._unnamed, []
        self._gone.clear()
        return unnamed


def _peer_of(connection: socket.socket) -> str:
    return host_and_port(connection.getpeername())


def shut_down(connection: Connection) -> None:
    """Closes the TCP connection: ROUTER has no call for it. The other end sees it at once.

    The peer is compared first: the descriptor may have been closed and used again meanwhile, and
    then this is somebody else's connection.
    """
    if connection.closed:
        return
    with contextlib.suppress(OSError, ValueError), connection_of(connection.fd) as found:
        if _peer_of(found) == (connection.relay or connection.peer):
            found.shutdown(socket.SHUT_RDWR)


def find_costly(connections: list[Connection], drained: bool) -> None:
    """Gives a `verdict` to connections that cost the syncer too much, to be closed for it.

    ZeroMQ keeps a message until its last frame has come, however many there are, and whole ones
    until they are read. So on Linux the kernel is asked how many bytes each connection has
    received: those that hold too much unread are closed, as are strangers that say nothing, or come
    in crowds. (Without keys only: with them, nobody gets so far whose key is not on the list.)

    Args:
        connections: in order of arrival.
        drained: every whole message that had come has been read.
    """
    now = time.monotonic()
    strange: list[tuple[int, Connection]] = []
    silent: list[Connection] = []
    for connection in connections:
        if connection.verdict:
            continue
        session, unread = connection.session, _unread(connection, drained)
        most_bytes = 0 if session is None else session.payloads.most_bytes
        if not most_bytes:  # it was not let into the run
            most = MOST_UNREAD_BYTES
            strange.append((unread, connection))
        elif connection.identity[:1] == CONTROL:
            most = CONTROL_UNREAD_BYTES
        else:
            most = 2 * most_bytes + MAX_HEADER_BYTES
        if unread > most:
            connection.verdict = f"{unread} bytes of it wait unread, at most {most}"
        elif session is None or not session.heard:
            silent.append(connection)
            if now - connection.opened_s > SILENT_S:
                connection.verdict = f"no message of this protocol within {SILENT_S:g} s"
    total = sum(unread for unread, _ in strange)
    for unread, connection in sorted(strange, key=lambda pair: pair[0], reverse=True):
        if total <= MOST_STRANGE_BYTES:
            break
        total -= unread
        connection.verdict = (
            f"unauthenticated peers hold over {MOST_STRANGE_BYTES} bytes, and this one the most"
        )
    for connection in silent[: max(0, len(silent) - MOST_SILENT)]:
        connection.verdict = f"over {MOST_SILENT} connections that have said nothing"


def _unread(connection: Connection, drained: bool) -> int:
    """Bytes received and not yet read; 0 where the system does not tell."""
    info = tcp_info(connection.fd)
    if info is None:
        return 0
    is_trusted = connection.session is not None and connection.session.payloads.most_bytes
    is_idle = is_trusted and time.monotonic() - connection.settled_s > SILENT_S
    if drained and (connection.read or is_idle):
        # handshake and heartbeats, which we never see as frames; the rest is a message to come
        connection.taken += min(OWN_BYTES, max(0, info.received - connection.taken))
        connection.read, connection.settled_s = False, time.monotonic()
    return max(0, info.received - connection.taken)


@dataclass(slots=True)
class Session:
    """The connections of one learner or operator."""

    name: str
    payloads: Payloads
    connections: dict[bytes, Connection] = field(default_factory=dict)
    key: bytes = b""  # public, as its first connection has proven it; b"" in a run without keys
    peer: str = ""  # host it comes from
    up: int = 0
    down: int = 0
    heard: bool = False  # a well-formed message
    odd: int = 0  # messages that are none of ours
    refused: bool = False  # a payload, since it was not free
    ends_s: float = 0.0  # once it is dying: until when its control connection is read

    @property
    def is_free(self) -> bool:
        """Whether it takes a payload now."""
        return DATA in self.connections and self.payloads.sender.is_free

    def go_on(self) -> bool:
        """Send pieces as far as there is space; whether more are left."""
        if self.payloads.sender.has_pieces:
            self.payloads.sender.go_on([name for name in self.connections if name in PIECES])
        return self.payloads.sender.has_pieces


class SyncerChannel:
    """Listens at once; with `keys`, only to who holds a key of the allow-list.

    Raises ValueError if the port is taken, or open to others without keys (`insecure` allows it).

    Attributes:
        origins: the real peer of each relayed connection, by the relay's own `host:port`.
    """

    def __init__(
        self, host: str, port: int = 0, *, insecure: bool = False, keys: SyncerKeys | None = None
    ) -> None:
        require_loopback(host, insecure or keys is not None)
        self._overhead = OVERHEAD_BYTES if keys is not None else 0
        self._connections = Connections()
        self.origins = self._connections.origins
        self._kept = KeptPayloads()
        self._sweep_due_s = 0.0
        self._sessions: dict[str, Session] = {}
        self._ended: OrderedDict[str, Session] = OrderedDict()
        self._dying: dict[str, str] = {}  # session -> reason, until its last frames are read
        self._closing: deque[tuple[float, Connection]] = deque()  # when, and which
        self._closed = False
        self._context = zmq.Context()
        self._router = self._context.socket(zmq.ROUTER)
        frames.limit(self._router, family_of(host) == socket.AF_INET6, self._overhead)
        # Pings without a timeout: an answer may wait behind an upload. The learners watch for them.
        self._router.setsockopt(zmq.HEARTBEAT_IVL, round(1000 * frames.KEEPALIVE_S))
        self._router.setsockopt(zmq.HEARTBEAT_TIMEOUT, 0)
        self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self._router.setsockopt(zmq.SNDHWM, SEND_QUEUE)
        self._router.setsockopt(zmq.RCVHWM, RECEIVE_QUEUE)
        watched = zmq.Event.ACCEPTED | zmq.Event.DISCONNECTED | REFUSED
        self._monitor = Monitor(self._context, self._router, watched)
        self._waker = Waker()
        self._gate = KeyChecker(self._context, keys) if keys is not None else None
        self._list = self._gate if keys is not None and keys.allow else None  # of several keys
        self._poller = zmq.Poller()
        for source in (self._router, self._monitor.socket, self._waker.reader):
            self._poller.register(source, zmq.POLLIN)
        if keys is not None and self._gate is not None:
            self._poller.register(self._gate.socket, zmq.POLLIN)
            secure_listener(self._router, keys)
        try:
            self._router.bind(str(Address(host, port)))
        except zmq.ZMQError as error:
            self.close()
            raise OSError(
                f"The channel cannot listen on {host} port {port}: {error}. Give a free port, or "
                "0 for any."
            ) from None
        endpoint = self._router.getsockopt_string(zmq.LAST_ENDPOINT)
        self.port = int(endpoint.rsplit(":", 1)[1])

    # ------------------------------------------------------------------------- receiving

    def poll(self, timeout_s: float) -> list[Event]:
        """What has come, after at most `timeout_s`.

        Returns early, perhaps with nothing, when woken and when a session that a payload was
        refused for takes one again.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            early = self._waker.clear()
            events = self._collect()
            waiting = [s for s in self._sessions.values() if s.refused]
            for session in waiting:
                session.refused = not session.is_free
                early |= not session.refused
            is_sending = [session.go_on() for session in self._sessions.values()]
            remaining = deadline - time.monotonic()
            if events or early or remaining <= 0:
                return events
            if waiting or any(is_sending):
                remaining = min(RETRY_S, remaining)
            if self._closing or self._dying:
                remaining = min(CLOSE_S, remaining)
            self._poller.poll(math.ceil(1000 * remaining))

    def _collect(self) -> list[Event]:
        events: list[Event] = []
        if self._gate is not None:
            self._gate.answer()
        self._watch()
        self._shut_due()
        until_s = time.monotonic() + BATCH_S
        for _ in range(MAX_BATCH):
            parts = self._read()
            if parts is None:
                break
            events += self._received(parts)
            if header_bytes.is_compressed(parts[1].buffer):
                break  # it may take far more memory than `find_costly` has counted: one at a time
            if time.monotonic() > until_s:
                break
        self._sweep(events, drained=parts is None)
        if parts is not None:
            return events  # more frames wait; no session ends before its last frame is read
        for session, reason in list(self._dying.items()):
            if time.monotonic() >= self._sessions[session].ends_s:
                events.append(Disconnected(session, reason, self._sessions[session].payloads.begun))
                self._end(session)
        for connection in self._connections.take_unnamed():
            events.append(Malformed(connection.peer, self._why_closed(connection)))
        return events

    def _why_closed(self, connection: Connection) -> str:
        """Of a connection that closed before its first frame."""
        if connection.verdict:
            return connection.verdict
        if self._gate is None:
            return "closed without a word of this protocol"
        said = self._gate.refusal((connection.relay or connection.peer).rpartition(":")[0])
        return said or "closed in the handshake, as a learner without this syncer's key does"

    def _read(self) -> list[zmq.Frame] | None:
        """The frames of one message, of one with too many only as many as show that it has."""
        try:
            parts = [self._router.recv(zmq.NOBLOCK, copy=False)]
        except zmq.Again:
            return None
        while parts[-1].more:
            part = self._router.recv(copy=False)  # they come together
            parts[MOST_FRAMES:] = [part]
        return parts

    def _sweep(self, events: list[Event], *, drained: bool) -> None:
        """Closes connections that cost too much (`find_costly`); now and then."""
        now = time.monotonic()
        if now < self._sweep_due_s:
            return
        self._sweep_due_s = now + SWEEP_S
        self._kept.forget_old()
        self._end_revoked(events)
        find_costly(self._connections.open, drained)
        for connection in self._connections.open:
            if not connection.verdict:
                continue
            shut_down(connection)
            if connection.identity and not connection.told:
                events.append(Malformed(connection.peer, connection.verdict))
            connection.told = True

    def _end_revoked(self, events: list[Event]) -> None:
        """Ends sessions whose key has left the allow-list: at once, whatever they still send."""
        if self._gate is None:
            return
        self._gate.refresh()
        for name, session in list(self._sessions.items()):
            if self._gate.name_of(session.key) is None:
                who = (
                    f"learner {session.payloads.learner}" if session.payloads.learner else "a peer"
                )
                log.warning("%s at %s is put out: its key was revoked", who, session.peer)
                events.append(Disconnected(name, "its key was revoked", revoked=True))
                self._end(name)

    def _watch(self) -> None:
        """Takes up which connections were opened and closed."""
        for connection in self._connections.feed(self._monitor.drain()):
            if connection.session is not None:
                self._closed_by_peer(connection.session, connection)

    def _closed_by_peer(self, session: Session, connection: Connection) -> None:
        """Let the session end with its control connection, or else after `LAST_WORDS_S`."""
        is_control = connection.identity[:1] == CONTROL
        if is_control:
            session.ends_s = 0.0
        elif session.name not in self._dying:
            session.ends_s = time.monotonic() + LAST_WORDS_S
        reason = f"{'control' if is_control else 'data'} connection closed by {connection.peer}"
        self._dying.setdefault(session.name, reason)

    def _received(self, parts: list[zmq.Frame]) -> Sequence[Event]:
        identity, body = parts[0].bytes, parts[1:]
        named = frames.split_identity(identity)
        if named is None:
            return [self._stranger(identity, parts)]
        role, name = named
        session = self._sessions.get(name)
        if session is None or role not in session.connections:
            key = str(body[0].get("User-Id")).encode() if self._gate is not None else b""
            session = self._bind(identity, _descriptor(parts), key)
            if session is None:
                return []
        size = frames.wire_size(*map(len, body), overhead=self._overhead)
        session.up += size
        connection = session.connections[role]
        connection.taken, connection.read = connection.taken + size, True
        if frames.is_hello(body):
            origin = connection.peer.rpartition(":")[0]
            session.peer = session.peer or origin or unmapped(str(body[0].get("Peer-Address")))
            return []
        try:
            arrivals = session.payloads.receive(role, body, size, messages.decode_at_syncer)
        except (Corrupt, WrongPieces) as error:
            # Where the next message begins may be wrong too: a reconnect costs nothing, a stream
            # read from its middle would swallow what is sent for as long as it lives.
            self._dying.setdefault(name, str(error))
            return [Malformed(session.peer or name, str(error))]
        except ValueError as error:
            self.odd(name)
            return [Malformed(session.peer or name, str(error))]
        session.heard = True
        return arrivals

    def _stranger(self, identity: bytes, parts: list[zmq.Frame]) -> Malformed:
        connection = self._connection_of(identity, _descriptor(parts))
        if connection is not None:
            shut_down(connection)
        peer = connection.peer if connection is not None else "an unknown peer"
        return Malformed(peer, f"an identity of {len(identity)} bytes: no learner of this version")

    def _connection_of(self, identity: bytes, fd: int) -> Connection | None:
        def is_there() -> bool:
            frames.readable(self._router)  # so that it takes notice of what has closed
            return self._send_to(identity, [frames.HELLO])

        self._watch()  # first, or a descriptor used again would name the connection before
        return self._connections.bind(identity, fd, is_there)

    def _bind(self, identity: bytes, fd: int, key: bytes) -> Session | None:
        """Binds a connection to its session; None if that has ended, or is another key's."""
        connection = self._connection_of(identity, fd)
        role, name = identity[:1], identity[1:].hex()
        is_foreign = name in self._sessions and self._sessions[name].key != key
        if connection is None or name in self._ended or is_foreign:
            if connection is not None:
                shut_down(connection)
            return None
        if name not in self._sessions:
            payloads = Payloads(name, functools.partial(self._send_over, name), self._kept)
            self._sessions[name] = Session(name, payloads, key=key)
        session = connection.session = self._sessions[name]
        session.connections[role] = connection
        if connection.closed:
            self._closed_by_peer(session, connection)
        elif role != CONTROL:
            prefer_bbr(connection.fd)
        return session

    def _end(self, name: str) -> None:
        """Half a session is none: closes what is left of it and remembers only its counts."""
        self._dying.pop(name, None)
        session = self._sessions.pop(name)
        for connection in session.connections.values():
            connection.session = None
            connection.opened_s = time.monotonic()  # else it would count as a silent stranger's
            self._closing.append((connection.opened_s + CLOSE_S, connection))
        session.connections = {}
        session.payloads.end()
        self._ended[name] = session
        if len(self._ended) > ENDED_KEPT:
            self._ended.popitem(last=False)

    def _shut_due(self) -> None:
        now = time.monotonic()
        while self._closing and self._closing[0][0] <= now:
            shut_down(self._closing.popleft()[1])

    # --------------------------------------------------------------------------- sending

    def send(self, session: str, message: Message, payload: Buffer | None = None) -> bool:
        """Never blocks; False when the session has ended or takes no more now.

        One payload at a time per session: the next one is taken when the last has left this
        process. It is not copied: do not write to it afterwards.
        """
        state = self._sessions.get(session)
        if state is None:
            return False
        if payload is not None and not state.is_free:
            state.refused = True
            return False
        header = messages.encode(message)
        frames.check_outgoing(message, header, payload)
        if payload is None:
            return CONTROL in state.connections and self._send_over(session, CONTROL, [header])
        is_sent = state.payloads.sender.send(message, header, payload)
        state.go_on()
        return is_sent

    def _send_over(
        self, session: str, connection: bytes, parts: Sequence[bytes | zmq.Frame]
    ) -> bool:
        is_sent = self._send_to(frames.identity_of(connection, session), parts)
        if is_sent:
            size = frames.wire_size(*map(len, parts), overhead=self._overhead)
            self._sessions[session].down += size
        return is_sent

    def _send_to(self, identity: bytes, parts: Sequence[bytes | zmq.Frame]) -> bool:
        try:
            self._router.send_multipart([identity, *parts], zmq.NOBLOCK, copy=False)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise
            return False
        return True

    # --------------------------------------------------------------------------- the rest

    def trust(self, session: str, most_bytes: int, learner: str = "") -> None:
        """It was let in as that learner: it may send payloads of at most so many bytes."""
        if session in self._sessions:
            payloads = self._sessions[session].payloads
            payloads.most_bytes, payloads.learner = most_bytes, learner

    def odd(self, session: str) -> None:
        """It has sent what no learner sends; after `MOST_ODD` of these it is closed."""
        state = self._sessions.get(session)
        if state is not None:
            state.odd += 1
            if state.odd >= MOST_ODD:
                self._dying.setdefault(session, f"{MOST_ODD} messages that are none of ours")

    def _known(self, session: str) -> Session:
        state = self._sessions.get(session) or self._ended.get(session)
        if state is None:
            raise KeyError(f"no session {session} (the last {ENDED_KEPT} ended ones are kept)")
        return state

    def peer_address(self, session: str) -> str:
        """The host the session's connections come from."""
        return self._known(session).peer

    def key_name(self, session: str) -> str:
        """The name of its key on the allow-list, as "learner 0"; "" if it has none there."""
        name = None if self._gate is None else self._gate.name_of(self._known(session).key)
        return name or ""

    def allowed_learners(self) -> set[str] | None:
        """Return the learners that the allow-list names; None in a run without one."""
        return None if self._list is None else self._list.learners()

    def allowed_keys(self) -> dict[bytes, str]:
        """Return the allow-list as it was last read; it is empty in a run without one."""
        return {} if self._list is None else self._list.listed

    def allow_also(self, keys: Mapping[bytes, str]) -> None:
        """Let these keys in too, in place of those that were given here before."""
        if self._gate is not None:
            self._gate.also = dict(keys)

    def is_syncer(self, session: str) -> bool:
        """Return whether it may give orders: with the syncers' key, or in a run without keys."""
        return self._gate is None or self.key_name(session) == SYNCER

    def is_operator(self, session: str) -> bool:
        """Whether it may stop and save the run: with a key that the allow-list names "operator
        ...", or in a run without an allow-list."""
        return self._list is None or self.key_name(session).partition(" ")[0] == OPERATOR

    def wire_bytes(self, session: str) -> tuple[int, int]:
        """(up, down) of a session, ended ones too, framing included."""
        state = self._known(session)
        return state.up, state.down

    def end_soon(self, session: str, reason: str) -> None:
        """End a session as if one of its data connections had closed: a goodbye is still read."""
        if session in self._sessions and session not in self._dying:
            self._sessions[session].ends_s = time.monotonic() + LAST_WORDS_S
            self._dying[session] = reason

    def begun(self, session: str) -> tuple[Message, ...]:
        """Return the messages of a session whose payloads have partly come."""
        return self._sessions[session].payloads.begun if session in self._sessions else ()

    def close_session(self, session: str) -> None:
        """Takes no more from it, and closes its connections `CLOSE_S` later (what was just sent to
        it gets there first). No `Disconnected` follows here."""
        self._watch()
        if session in self._sessions:
            self._end(session)

    def wake(self) -> None:
        """Makes `poll` return; thread-safe."""
        self._waker.wake()

    def close(self) -> None:
        """What has not left is lost."""
        if self._closed:
            return
        self._closed = True
        self._monitor.close()
        self._router.close(linger=0)
        if self._gate is not None:
            self._gate.close()
        self._context.term()
        self._waker.close()


def _descriptor(parts: list[zmq.Frame]) -> int:
    """File descriptor that the frames came over; -1 where the library does not tell."""
    for part in reversed(parts):
        try:
            return part.get(zmq.SRCFD)
        except zmq.ZMQError:
            continue  # frames of peers that speak ZMTP 1.0 come without
    return -1
