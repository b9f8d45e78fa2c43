"""The end of the channel that dials: a learner's, or an operator's.

It has DEALER connections for control, data, and pieces of payloads. One session, from connect to
the first close of any connection; then it is closed and a new one is made, so nothing stale is ever
delivered. All calls but `wake` come from one thread.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Container, Sequence
from typing import Any

import zmq

from dd_lightning.protocol import messages
from dd_lightning.protocol.messages import Goodbye, Message, Query
from dd_lightning.transport import frames
from dd_lightning.transport.addresses import Address
from dd_lightning.transport.frames import (
    CONTROL,
    DATA,
    REFUSED,
    Arrival,
    Buffer,
    Disconnected,
    Monitor,
    Waker,
    readable,
)
from dd_lightning.transport.keys import (
    ALLOWED_FILE,
    OVERHEAD_BYTES,
    DialKeys,
    about_keys,
    secure_dialer,
    user_dial_keys,
)
from dd_lightning.transport.pieces import KeptPayloads, Payloads, connections_for
from dd_lightning.transport.proxies import Tunnels
from dd_lightning.transport.rendezvous import Rendezvous
from dd_lightning.transport.tcp import Pace, prefer_bbr, tcp_info

MAX_BATCH = 64
GOODBYE_S = 0.5  # at most, for a goodbye to leave when the channel is closed
CONTROL_QUEUE = 1000  # messages
LOOK_S = 0.25  # how often it is looked whether the path is alive
STALL_S = 1.0  # not looked for so long: this process stood still, and the path may be alive
DATA_QUEUE = 2  # messages of a connection that are not polled yet; this bounds memory
SEND_S = 0.005  # how often connections are offered pieces of a payload that is on its way
_EVENTS = (
    zmq.Event.CONNECTED
    | zmq.Event.HANDSHAKE_SUCCEEDED
    | zmq.Event.DISCONNECTED
    | zmq.Event.CLOSED
    | REFUSED
)


class ChannelError(ConnectionError):
    """The syncer's channel could not be reached; the text names the address and the cause."""


class KeyRefused(ChannelError, PermissionError):
    """The syncer does not let this learner's key in: trying again will not help."""


class ChannelTimeout(ChannelError, TimeoutError):
    """Nothing answered in time: the path is dead, or the machine there."""


class Declined(ChannelError):
    """The syncer answered an operator that it will not or could not, and why."""


class LearnerChannel:
    """Connects in at most `connect_timeout_s`; with `keys`, to the holder of the syncer's key only.

    Without `keys` it takes the user's own, if the syncer has that one.

    Args:
        most_bytes: of a payload, either way. It decides the number of connections; 0: for control
            alone.
        kept: what had arrived in sessions before this one.
        dial_timeout_s: bound on the TCP connections alone; None: none of their own.
        silence_s: a connected channel on which nothing has come for so long ends, since TCP itself
            would find a path that works again only up to twice the outage later. None: never.
            So does one with a single connection that is silent for `FORGOTTEN_S`.
        pace: holds uploads below the link's rate; None leaves that to the kernel.
        session: that of the learner's channel to the first of several syncers; "": a new one.

    Raises:
        KeyRefused: the syncer has this learner's key not on its allow-list.
        ChannelTimeout: nothing answered in time.
        ProxyError: the proxy makes no connection.
        ChannelError: no connection came about for another reason.
    """

    OWN_KEY = "DD_KEY or key= to this learner"
    DECODE = staticmethod(messages.decode_at_learner)

    def __init__(
        self,
        rendezvous: Rendezvous,
        *,
        most_bytes: int,
        kept: KeptPayloads | None = None,
        connect_timeout_s: float = 5.0,
        keys: DialKeys | None = None,
        dial_timeout_s: float | None = None,
        silence_s: Callable[[], float] | None = None,
        pace: Pace | None = None,
        session: str = "",
    ) -> None:
        self._ipv6 = not rendezvous.proxy and (rendezvous.ipv6 or ":" in rendezvous.host)
        self.address = Address(rendezvous.host, rendezvous.channel_port)
        self.session = session or secrets.token_bytes(frames.TOKEN_BYTES).hex()
        self._pieces = connections_for(most_bytes)
        self._kept = kept if kept is not None else KeptPayloads()
        self._payloads = Payloads(self.session, self._send_over, self._kept, most_bytes)
        keys = self._keys = keys or user_dial_keys(rendezvous.key_fingerprint)
        self._lacks_key = keys is None and bool(rendezvous.key_fingerprint)
        self._about_keys = about_keys(keys, rendezvous.key_fingerprint, self.OWN_KEY)
        self._overhead = OVERHEAD_BYTES if keys is not None else 0
        self._context = zmq.Context()
        self._waker = Waker()
        self._sockets: dict[bytes, zmq.Socket] = {}
        self._monitors: dict[bytes, Monitor] = {}
        self._ended: str | None = None
        self.was_silent = False  # what ended it
        self._silence_s = silence_s
        self._descriptors: dict[bytes, int] = {}
        self._looked_s = self._watched_s = time.monotonic()
        self._pace = pace
        self._reported = False
        self._linger_s = 0.0
        self._closed = False
        self._poller = zmq.Poller()
        self._poller.register(self._waker.reader, zmq.POLLIN)
        self._tunnels: Tunnels | None = None
        roles = (CONTROL, DATA, *self._pieces) if most_bytes else (CONTROL,)
        try:
            if proxy := rendezvous.proxy:
                self._tunnels = Tunnels(proxy, self.address, len(roles), connect_timeout_s)
            for role in roles:
                self._open(role)
            self._await_handshakes(connect_timeout_s, dial_timeout_s or connect_timeout_s)
        except BaseException:
            self.close()
            raise

    def _open(self, role: bytes) -> None:
        socket = self._sockets[role] = self._context.socket(zmq.DEALER)
        frames.limit(socket, self._ipv6, self._overhead)
        socket.setsockopt(zmq.SNDHWM, DATA_QUEUE if role in self._pieces else CONTROL_QUEUE)
        socket.setsockopt(zmq.RCVHWM, CONTROL_QUEUE if role == CONTROL else DATA_QUEUE)
        socket.setsockopt(zmq.IDENTITY, frames.identity_of(role, self.session))
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.RECONNECT_IVL, -1)
        socket.setsockopt(zmq.CONNECT_TIMEOUT, 0)  # bounded by _await_handshakes instead
        if role == CONTROL:
            # Only here: on the others a heartbeat would wait behind payloads and then cut them off.
            # The time to live makes the syncer watch this connection in the same way.
            socket.setsockopt(zmq.HEARTBEAT_IVL, round(1000 * frames.HEARTBEAT_S))
            socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, round(1000 * frames.SILENCE_S))
            socket.setsockopt(zmq.HEARTBEAT_TTL, round(1000 * frames.SILENCE_S))
        if self._keys is not None:
            secure_dialer(socket, self._keys)
        monitor = self._monitors[role] = Monitor(self._context, socket, _EVENTS)
        address = self.address
        if self._tunnels is not None:
            address, self._descriptors[role] = self._tunnels.take()
        socket.connect(str(address))
        self._poller.register(socket, zmq.POLLIN)
        self._poller.register(monitor.socket, zmq.POLLIN)

    def _await_handshakes(self, timeout_s: float, dial_timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        dialled_by = time.monotonic() + min(timeout_s, dial_timeout_s)
        waiting = {monitor.socket: role for role, monitor in self._monitors.items()}
        connected: set[bytes] = set()
        poller = zmq.Poller()
        for monitored in waiting:
            poller.register(monitored, zmq.POLLIN)
        while waiting:
            stand = len(connected) == len(self._sockets)
            remaining = (deadline if stand else dialled_by) - time.monotonic()
            ready = poller.poll(1000 * remaining) if remaining > 0 else []
            if not ready:
                waited_s = timeout_s if stand else min(timeout_s, dial_timeout_s)
                cause = "nothing answered"
                if connected:
                    cause = "the connection was accepted but no syncer answered"
                raise ChannelTimeout(
                    f"{self.address}: {cause} within {waited_s:g} s.{self._about_keys}"
                )
            for monitored, _ in ready:
                role = waiting[monitored]
                for event, value in self._monitors[role].drain():
                    if event == zmq.Event.CONNECTED:
                        connected.add(role)
                        self._descriptors.setdefault(role, value)
                        if role != CONTROL:
                            prefer_bbr(self._descriptors[role])
                    # A syncer that names a key and then greets without one is an impostor.
                    elif event == zmq.Event.HANDSHAKE_SUCCEEDED and not self._lacks_key:
                        poller.unregister(monitored)
                        del waiting[monitored]
                        self._hello(role, deadline)
                    else:
                        raise self._greeting_failed(event, role in connected)

    def _greeting_failed(self, event: zmq.Event, connected: bool) -> ChannelError:
        if not connected:
            return ChannelError(f"{self.address}: the connection was refused ({event.name}).")
        if event == zmq.Event.HANDSHAKE_FAILED_AUTH and self._keys is not None:
            return KeyRefused(
                f"{self.address}: the syncer does not let in the key of {self._keys.file} (public "
                f"key {self._keys.public.decode()}): it was revoked, or never on the allow-list "
                f"({ALLOWED_FILE}). `dd-lightning keys add` in the folder of the run's keys makes "
                "one that is."
            )
        return ChannelError(
            f"{self.address}: closed during the greeting: this is no syncer's channel, or not one "
            f"for this key ({event.name}).{self._about_keys}"
        )

    def _hello(self, role: bytes, deadline: float) -> None:
        socket = self._sockets[role]
        remaining = max(0.0, deadline - time.monotonic())
        if not socket.poll(1000 * remaining, zmq.POLLOUT):
            raise ChannelError(f"{self.address}: closed right after the greeting.")
        socket.send(frames.HELLO, zmq.NOBLOCK)

    def poll(self, timeout_s: float) -> list[Arrival | Disconnected]:
        """What has come, after at most `timeout_s`; empty at the timeout or when woken."""
        deadline = time.monotonic() + timeout_s
        while True:
            self.go_on()
            ready = dict(self._poller.poll(math.ceil(1000 * self.wait_s(deadline))))
            woken = self._waker.reader.fileno() in ready and self._waker.clear()
            events = self._collect(ready)
            if events or woken or time.monotonic() >= deadline:
                return events

    def register(self, poller: zmq.Poller) -> None:
        """Let another poller wait for all that `poll` waits for."""
        for source, events in self._poller.sockets:
            poller.register(source, events)

    def go_on(self) -> None:
        """Go on with the payload that is on its way."""
        self._payloads.sender.go_on(self._pieces)
        if self._pace is None or self._ended is not None:
            return
        if self._pace.is_busy or not self._payloads.sender.is_free:
            self._pace.look(time.monotonic(), [self._descriptors[role] for role in self._pieces])

    def wait_s(self, deadline: float) -> float:
        """Return how long a poll may wait before the channel has something to do."""
        now = time.monotonic()
        wait_s = max(0.0, deadline - now)
        if self._ended is not None:
            return wait_s if self._reported else 0.0
        if self._silence_s is not None:
            wait_s = min(wait_s, LOOK_S)
        if self._payloads.sender.has_pieces:
            return min(wait_s, SEND_S)
        if self._pace is not None and self._pace.is_busy:
            return min(wait_s, max(SEND_S, self._pace.due_s - now))
        return wait_s

    def _collect(self, ready: Container[zmq.Socket]) -> list[Arrival | Disconnected]:
        events: list[Arrival | Disconnected] = []
        if self._reported:
            return events
        for role, monitor in self._monitors.items():
            for event, _value in monitor.drain() if monitor.socket in ready else ():
                name = "control" if role == CONTROL else "data"
                reason = f"{name} connection to {self.address}: {event.name.lower()}"
                self._ended = self._ended or reason
        self._look()
        self._kept.forget_old()
        roles = [role for role, socket in self._sockets.items() if self._ended or socket in ready]
        drained = all([self._receive(role, events) for role in roles])
        if self._ended is not None and drained:
            self._reported = True
            self._payloads.end()
            self._poller = zmq.Poller()  # nothing more to wait for but `wake`
            self._poller.register(self._waker.reader, zmq.POLLIN)
            events.append(Disconnected(self.session, self._ended))
        return events

    def _look(self) -> None:
        """Ends a channel whose path has been silent too long, or one of whose connections has.

        The syncer pings each. A NAT that forgets one connection leaves the others alive.
        """
        now = time.monotonic()
        since_s = now - self._looked_s
        if self._silence_s is None or since_s < LOOK_S / 2 or self._ended is not None:
            return
        self._looked_s = now
        if since_s > STALL_S:
            self._watched_s = now
        infos = [tcp_info(fd) for fd in self._descriptors.values()]
        silences = [min(now - self._watched_s, info.heard_s if info else 0.0) for info in infos]
        if min(silences) >= self._silence_s():
            self.was_silent = True
            self._ended = (
                f"nothing has come from {self.address} for {min(silences):.1f} s: a dead path"
            )
        elif max(silences) >= max(frames.FORGOTTEN_S, self._silence_s()):
            self._ended = (
                f"nothing has come over one of the connections to {self.address} for "
                f"{max(silences):.0f} s: a NAT or firewall may have dropped it"
            )

    def _receive(self, role: bytes, events: list[Arrival | Disconnected]) -> bool:
        """Takes what has come over one connection; False if there may be more."""
        socket = self._sockets[role]
        for _ in range(MAX_BATCH):
            if not readable(socket):
                return True
            parts = socket.recv_multipart(zmq.NOBLOCK, copy=False)
            if frames.is_hello(parts):
                continue
            size = frames.wire_size(*map(len, parts), overhead=self._overhead)
            try:
                events += self._payloads.receive(role, parts, size, self.DECODE)
            except ValueError as error:
                reason = f"{self.address} sent what no syncer of this version sends: {error}"
                self._ended = self._ended or reason
                return True
        return False

    def send(self, message: Message, payload: Buffer | None = None) -> bool:
        """Never blocks; False when the connection is gone or full (try again after a poll).

        The payload is not copied: do not write to it before `can_upload()` is true again.
        """
        header = messages.encode(message)
        frames.check_outgoing(message, header, payload)
        if self._ended is not None:
            return False
        if payload is None:
            is_sent = self._send_over(CONTROL, [header])
        else:
            is_sent = self.can_upload() and self._payloads.sender.send(message, header, payload)
            self._payloads.sender.go_on(self._pieces)
        if is_sent:
            self._linger_s = GOODBYE_S if isinstance(message, Goodbye) else 0.0
        return is_sent

    def _send_over(self, connection: bytes, parts: Sequence[bytes | zmq.Frame]) -> bool:
        try:
            self._sockets[connection].send_multipart(parts, zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return False
        return True

    def can_upload(self) -> bool:
        """Whether the last payload has left this process, so that another may be sent."""
        if self._ended is not None or not self._payloads.sender.is_free:
            return False
        # asked so that the socket hears of the space that the last message has left
        return bool(self._sockets[DATA].getsockopt(zmq.EVENTS) & zmq.POLLOUT)

    def wake(self) -> None:
        """Makes `poll` return; thread-safe."""
        self._waker.wake()

    def close(self) -> None:
        """Drops what has not left, except after a `Goodbye`: it gets `GOODBYE_S` to leave."""
        if self._closed:
            return
        self._closed = True
        linger_s = 0.0 if self._ended is not None else self._linger_s
        self._ended = self._ended or "closed"
        self._payloads.end()
        for monitor in self._monitors.values():
            monitor.close()
        for dealer in self._sockets.values():
            dealer.close(linger=round(1000 * linger_s))
        self._context.term()
        if self._tunnels is not None:
            self._tunnels.close(linger_s)
        self._waker.close()


class OperatorChannel(LearnerChannel):
    """An operator's end: it asks one question at a time, and never joins the run."""

    OWN_KEY = "--key to an operator"
    DECODE = staticmethod(messages.decode_at_operator)

    def __init__(
        self,
        rendezvous: Rendezvous,
        *,
        connect_timeout_s: float = 5.0,
        keys: DialKeys | None = None,
    ) -> None:
        super().__init__(rendezvous, most_bytes=0, connect_timeout_s=connect_timeout_s, keys=keys)
        self._asked = 0

    def ask(
        self, what: str, timeout_s: float, cut: int = 0, body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        """The answer's body, within `timeout_s`; the other arguments are those of `Query`.

        Raises:
            Declined: the syncer says why not.
            ChannelError: no answer, or the connection is gone: make another channel to go on.
        """
        deadline = time.monotonic() + timeout_s
        self._asked += 1
        if not self.send(Query(number=self._asked, what=what, cut=cut, body=body or {})):
            raise ChannelError(f"{self.address}: the connection is gone")
        while (left_s := deadline - time.monotonic()) > 0:
            for event in self.poll(left_s):
                if isinstance(event, Disconnected):
                    raise ChannelError(event.reason)
                answer = event.message
                if answer.number != self._asked:
                    continue  # of a question before, whose time was over
                if answer.error:
                    raise Declined(f"the syncer at {self.address} says: {answer.error}")
                return answer.body
        raise ChannelTimeout(f"{self.address}: no answer within {timeout_s:g} s")
