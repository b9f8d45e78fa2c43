"""The network of a simulated run: the channels between learners and syncer, in virtual time.

A `Session` is a connection, and stands in for the learner's channel of `transport`; at the other
end of all of them is the `VirtualSyncerChannel`. Like a real connection it has two flows in each
direction, one for small messages and one for payloads. Their bytes take as long as the proxy of
real runs would delay them.

A failure loses what a real one does: a message that had not left when its sender closed or died,
and whatever arrives at an end that is closed. A cut link only delays.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.network.flows import Flow, Lane, Pump, chunk_bytes
from dd_lightning.lab.network.link import Direction, LinkModel, LinkPath, PathFaults, unshaped
from dd_lightning.lab.network.proxy import SOCKET_BUFFER_BYTES
from dd_lightning.lab.simulate.stand_in import StandIn
from dd_lightning.lab.simulate.time import Action, Actor, VirtualTime
from dd_lightning.learner.comm import Bounds
from dd_lightning.protocol.messages import Message, decode_at_learner, decode_at_syncer, encode
from dd_lightning.transport.frames import (
    CONTROL,
    DATA,
    HEARTBEAT_S,
    SILENCE_S,
    Arrival,
    Disconnected,
    Malformed,
    wire_size,
)

WAYS: tuple[Direction, ...] = ("up", "down")
ROLES = (CONTROL, DATA)
PING_BYTES, PONG_BYTES = 9, 7  # ZeroMQ's commands, framing included
# Both measured, over the proxy with a round trip of 0.4 s:
ASK_ROUND_TRIPS = 13  # torch's TCPStore client connects, greets, waits for five keys, gets each
CHANNEL_ROUND_TRIPS = 3  # TCP's, and ZeroMQ's greeting and READY
# `lookup` needs fewer than are charged. Its timeout is scaled, so that a learner can join
# over every link over which a real one can.
LOOKUP_ROUND_TRIPS = 3
BOUNDLESS = 2**62  # bytes: senders ask `is_free` instead
CLOSED = "connection closed by the syncer"
Paths = dict[Direction, LinkPath]
ToLearner = Callable[[Any], None]  # takes the events of a learner's end


# -------------------------------------------------------------------------------------------------
# One direction of one connection.


class InstantFlow:
    """Without links (`network=none`) a message arrives at the instant at which it is sent."""

    is_free = True  # everything given has left

    def __init__(self, time: VirtualTime) -> None:
        self.num_sent_bytes = self.num_arrived_bytes = self.num_lost_bytes = 0
        self._time = time

    def send(self, num_bytes: int, arrived: Action) -> None:
        """Send so many bytes; `arrived` is called when the last of them has come."""
        self.num_sent_bytes += num_bytes
        self.num_arrived_bytes += num_bytes
        self._time.at(self._time.now, arrived)

    def when_free(self, action: Action) -> None:
        """Call it once, as soon as everything given has left."""
        self._time.at(self._time.now, action)

    def drop_unsent(self) -> None:
        """The sender is gone; nothing waits."""


class OvertakingFlow(InstantFlow):
    """Small messages beside the payloads of a large model. Those are simulated in chunks that take
    much longer than real packets, so a small message must not wait behind one."""

    def __init__(self, time: VirtualTime, path: LinkPath, heard: Action) -> None:
        super().__init__(time)
        self._path, self._heard = path, heard

    def send(self, num_bytes: int, arrived: Action) -> None:
        def hand_over() -> None:
            self.num_arrived_bytes += num_bytes
            arrived()
            self._heard()

        self.num_sent_bytes += num_bytes
        self._time.at(self._path.send(self._time.now, num_bytes), hand_over)


class ShapedFlow:
    """A flow over a link, on which it takes turns with others.

    Args:
        chunk: bytes in which it takes turns with the other flows of its lane.
        heard: called whenever something has come through.
    """

    def __init__(
        self,
        time: VirtualTime,
        pump: Pump,
        lane: Lane,
        path: LinkPath,
        chunk: int,
        heard: Action,
    ) -> None:
        self.num_sent_bytes = self.num_arrived_bytes = self.num_lost_bytes = 0
        self._time, self._pump, self._lane, self._heard = time, pump, lane, heard
        self._flow = Flow(path, BOUNDLESS, chunk, self._hand_over, self._emptied)
        # of each message on its way: bytes to come, and what to call then (None: the rest is lost)
        self._messages: deque[tuple[int, Action | None]] = deque()
        self._waiting: list[Action] = []

    @property
    def is_free(self) -> bool:
        return not self._flow.waiting

    def send(self, num_bytes: int, arrived: Action) -> None:
        """Send so many bytes (0: a close); `arrived` is called when the last of them has come."""
        self.num_sent_bytes += num_bytes
        self._messages.append((num_bytes, arrived))
        self._pump.push(self._lane, self._flow, range(num_bytes))  # the content travels beside it

    def when_free(self, action: Action) -> None:
        self._waiting.append(action)
        if self.is_free:
            self._emptied()

    def drop_unsent(self) -> None:
        """The sender is gone. What its kernel has is still sent; a message beyond that is lost."""
        if self._flow.num_waiting_bytes <= SOCKET_BUFFER_BYTES:
            return
        dropped = self._flow.drop_waiting()
        self.num_lost_bytes += dropped
        while dropped:
            left, _ = self._messages.pop()
            if left > dropped:  # of this one something is on its way
                self._messages.append((left - dropped, None))
                return
            dropped -= left

    def _emptied(self) -> None:
        waiting, self._waiting = self._waiting, []
        for action in waiting:
            self._time.at(self._time.now, action)

    def _hand_over(self) -> bool:
        while (data := self._flow.pop_arrived(self._time.now)) is not None:
            self.num_arrived_bytes += len(data)
            left, arrived = self._messages.popleft()
            if left > len(data):
                self._messages.appendleft((left - len(data), arrived))
            elif arrived is not None:
                arrived()
            self._heard()
        return True


# -------------------------------------------------------------------------------------------------
# Making a connection.


def shake_hands(
    network: VirtualNetwork,
    paths: Paths,
    round_trips: int,
    bounds: Bounds,
    done: Callable[[OSError | None], None],
) -> None:
    """Begin round trips over fresh paths. `done` is called once: with None, or with an error where
    nobody listened or nothing answered in time.

    The first packet each way is a SYN or its answer, which an outage delays as the kernel's timer
    says (`LinkPath.dial`).
    """
    time, up, down = network.time, paths["up"], paths["down"]
    is_connected = is_over = False

    def end(error: OSError | None) -> None:
        nonlocal is_over
        if not is_over:
            is_over = True
            done(error)

    def arrivals() -> Iterator[float]:
        """When each packet arrives; what follows a `yield` happens then."""
        nonlocal is_connected
        for trip in range(round_trips):
            yield up.send(time.now, 0) if trip else up.dial(time.now)
            if not network.is_listening:
                yield down.send(time.now, 0)
                end(ConnectionRefusedError("nobody listens"))
                return
            yield down.send(time.now, 0) if trip else down.dial(time.now)
            is_connected = True
        end(None)

    packets = arrivals()

    def go_on() -> None:
        if not is_over and (arrives_s := next(packets, None)) is not None:
            time.at(arrives_s, go_on)

    def give_up(after_s: float) -> None:
        end(TimeoutError(f"nothing answered within {after_s:g} s"))

    time.at(time.now + bounds.dial_s, lambda: is_connected or give_up(bounds.dial_s))
    time.at(time.now + bounds.whole_s, lambda: give_up(bounds.whole_s))
    go_on()


# -------------------------------------------------------------------------------------------------
# A connection.


class Session:
    """One connection: messages, signs of life, and its end.

    To a learner it is its channel. Messages are handed over as they arrive, so nobody polls.

    Args:
        learner: its index.
        syncer: whose the other end is; a later syncer knows nothing of it.
    """

    def __init__(
        self,
        name: str,
        learner: int,
        time: VirtualTime,
        syncer: VirtualSyncerChannel,
        to_learner: ToLearner,
    ) -> None:
        self.name, self.learner = name, learner
        # set by the network
        self.flows: dict[tuple[Direction, bytes], InstantFlow | ShapedFlow] = {}
        self.one_way_s = 0.0  # of the link, undisturbed
        self.faults: PathFaults | None = None
        self.stand_in: StandIn | None = None
        # a learner that hears nothing for so long ends the session; None: nothing can fall silent
        # here, and no heartbeat is sent
        self.patience_s: Callable[[], float] | None = None
        self.handshake_s = 0.0  # it took so long
        # what has become of it
        self.up = self.down = 0  # bytes that the syncer has received and sent
        self.open_at_learner, self.open_at_syncer = True, False
        self.was_silent = False  # what ended it
        self._time, self._syncer, self._to_learner = time, syncer, to_learner
        self._learner_heard_s = self._syncer_heard_s = time.now  # the latter: a small message
        self._stopped_s: float | None = None  # since when the learner's process stands still

    # Messages.

    def send(self, message: Message, payload: Any = None) -> bool:
        """From the learner; False where it is closed, or the last payload has not left yet."""
        if not self.open_at_learner or (payload is not None and not self.can_upload()):
            return False
        self.carry("up", message, payload)
        return True

    def can_upload(self) -> bool:
        """Whether the learner's last payload has left."""
        return self.open_at_learner and self.flows["up", DATA].is_free

    def carry(self, way: Direction, message: Message, payload: Any) -> int:
        """Put a message on its way; returns its bytes on the wire, framing included."""
        header = encode(message)
        sizes = [len(header)] if payload is None else [len(header), memoryview(payload).nbytes]
        num_bytes = wire_size(*sizes)
        role = CONTROL if payload is None else DATA
        comes: Arrival | str = Arrival(self.name, message, payload, num_bytes)
        if self.faults is not None and self.faults.is_corrupt(self._time.now):
            comes = _corrupted(self.faults, self._time.now, way, header, comes)
        if self.stand_in is not None:
            self.stand_in.observe(message)
            if payload is not None:
                num_bytes = wire_size(sizes[0], self.stand_in.payload_bytes(message, sizes[1]))
                if isinstance(comes, Arrival):
                    comes = replace(comes, num_bytes=num_bytes)
        self.flows[way, role].send(num_bytes, lambda: self._deliver(way, comes))
        return num_bytes

    def _deliver(self, way: Direction, comes: Arrival | str) -> None:
        """A message has come, or bytes that are none: the reason why."""
        if way == "up":
            if isinstance(comes, str):
                self._syncer.broken(self, comes)
            else:
                self._syncer.arrived(self, comes)
        elif self.open_at_learner:
            if isinstance(comes, str):
                self.close()
                self._to_learner(Disconnected(self.name, comes))
            else:
                self._to_learner(comes)

    # Signs of life.

    def begin(self) -> None:
        """It stands at both ends: heartbeats begin."""
        if self.patience_s is not None:
            self._ping()
            self._watch_syncer()
            self._watch_learner()

    def heard(self, way: Direction, role: bytes) -> None:
        """Bytes have come through; the learner hears of those that it sent by their
        acknowledgement."""
        now = self._time.now
        heard_s = now + (self.one_way_s if way == "up" else 0.0)
        self._learner_heard_s = max(self._learner_heard_s, heard_s)
        if way == "up" and role == CONTROL:
            self._syncer_heard_s = now

    def stop(self) -> None:
        """The learner's process is stopped: it gives no sign of life until `go_on`."""
        self._stopped_s = since_s = self._time.now

        def silent() -> None:  # without heartbeats nobody else watches
            if self._stopped_s == since_s and self.open_at_syncer:
                self._lose_learner()

        if self.patience_s is None:
            self._time.at(since_s + SILENCE_S, silent)

    def go_on(self) -> None:
        """It reads what has come meanwhile before it looks at any clock."""
        self._stopped_s, self._learner_heard_s = None, self._time.now

    def _ping(self) -> None:
        if not self.open_at_learner:
            return
        if self._stopped_s is None:
            self.flows["up", CONTROL].send(PING_BYTES, self._pong)
        self._time.at(self._time.now + HEARTBEAT_S, self._ping)

    def _pong(self) -> None:
        if self.open_at_syncer:
            self.flows["down", CONTROL].send(PONG_BYTES, lambda: None)

    def _watch_syncer(self) -> None:
        """The learner ends a session that is silent for too long."""
        if not self.open_at_learner:
            return
        patience_s = self.patience_s()
        since_s = self._learner_heard_s if self._stopped_s is None else self._time.now
        if self._time.now < since_s + patience_s:
            self._time.at(since_s + patience_s, self._watch_syncer)
            return
        self.was_silent = True
        self.close()
        reason = f"nothing has come for {patience_s:.1f} s: a dead path"
        self._to_learner(Disconnected(self.name, reason))

    def _watch_learner(self) -> None:
        """So does the syncer."""
        if not self.open_at_syncer:
            return
        due_s = self._syncer_heard_s + SILENCE_S
        if self._time.now < due_s:
            self._time.at(due_s, self._watch_learner)
        else:
            self._lose_learner()

    def _lose_learner(self) -> None:
        self._syncer.lost(self, f"nothing has come for {SILENCE_S:g} s")
        self.close_at_syncer()

    # Its end.

    def close(self) -> None:
        """The learner drops it (or is dead): the syncer hears of it after what was sent before."""
        if self.open_at_learner:
            self.open_at_learner = False
            reason = "connection closed by the learner"
            self._send_close("up", lambda: self._syncer.lost(self, reason))

    def close_at_syncer(self) -> None:
        """The syncer drops it (or is dead): the learner hears of it after what was sent before."""
        self.open_at_syncer = False

        def closed() -> None:
            if self.open_at_learner:
                self.open_at_learner = False
                self._to_learner(Disconnected(self.name, CLOSED))

        self._send_close("down", closed)

    def _send_close(self, way: Direction, closed: Action) -> None:
        """Over both flows: each brings what was sent before it, and the later one is the end."""
        self.flows[way, DATA].drop_unsent()
        left = set(ROLES)

        def arrived(role: bytes) -> None:
            left.discard(role)
            if not left:
                closed()

        for role in ROLES:
            self.flows[way, role].send(0, lambda role=role: arrived(role))


def _corrupted(
    faults: PathFaults, now: float, way: Direction, header: bytes, sent: Arrival
) -> Arrival | str:
    """What arrives of a message whose path changes bytes: another one, or why it is none.

    A changed payload arrives as it is: the protocol's checksum is there to find it. A changed
    header, or the framing around it, ends the connection, as in the real channel.
    """
    payload = b"" if sent.payload is None else bytes(sent.payload)
    framing = sent.num_bytes - len(header) - len(payload)
    before = bytes(framing) + header + payload
    after = faults.alter(before, now)
    if after[:framing] != before[:framing]:
        return "the framing of a message is damaged"
    body = framing + len(header)
    try:
        message = (decode_at_syncer if way == "up" else decode_at_learner)(after[framing:body])
    except ValueError as error:
        return str(error)
    changed = None if sent.payload is None else memoryview(after[body:])
    return replace(sent, message=message, payload=changed)


# -------------------------------------------------------------------------------------------------
# The network.


class VirtualNetwork:
    """Connects learners with whatever syncer listens (`syncer`, None while there is none).

    Args:
        controlled: learners whose links can be ordered to fail; a profile without links then gets
            some as fast as loopback, as with the proxy.
        stand_in: gives payloads the sizes of a larger model's.
    """

    def __init__(
        self,
        time: VirtualTime,
        profile: WanProfile,
        seed: int,
        controlled: Sequence[str] = (),
        stand_in: StandIn | None = None,
    ) -> None:
        if controlled and not profile.needs_proxy:
            profile = unshaped(profile)
        self.time = time
        self.syncer: VirtualSyncerChannel | None = None
        self._profile, self._stand_in = profile, stand_in
        self._model = LinkModel(profile, seed) if profile.needs_proxy else None  # as the pump
        loop = SimpleNamespace(time=time.clock, call_at=time.at)  # what a pump needs of asyncio's
        self._pump = Pump(self._model, loop, tick_s=0.0) if self._model else None
        self._names = count(1)
        self._faults: dict[str, PathFaults] = {}
        for name in controlled:
            region, rng = profile.region_of(int(name)), Random(f"{seed}:faults:{name}")
            self._faults[name] = PathFaults(profile.link(region), region, 0.0, rng)

    @property
    def is_listening(self) -> bool:
        """Whether a learner that dials gets a connection."""
        return self.syncer is not None and self.syncer.accepts

    def control(self, command: Mapping[str, Any]) -> None:
        """Begin a fault of one learner's link; the commands are those of the proxy.

        Raises:
            ValueError: the learner's link is not controlled, or there is no such command.
        """
        learner = command.get("learner")
        if learner not in self._faults:
            raise ValueError(
                f"learner {learner!r} has no controlled link here; {list(self._faults)} have"
            )
        self._faults[learner].apply(command, self.time.now)

    def dial(
        self,
        learner: int,
        to_learner: ToLearner,
        done: Callable[[Session | OSError], None],
        bounds: Bounds,
        ask_s: float | None = None,
        patience_s: Callable[[], float] | None = None,
    ) -> None:
        """Try to connect; `done` gets the session, or what the real dial raises.

        Args:
            learner: its index.
            bounds: of the channel's handshake.
            ask_s: bound on asking the rendezvous first; None: the learner knows the address.
            patience_s: how long the channel may be silent; None: for ever.
        """

        def dial_channel() -> None:
            began_s = self.time.now
            # both connections are made at the same time and take equally long
            paths = {role: self._paths(learner, role) for role in ROLES} if self._model else {}

            def connected(error: OSError | None) -> None:
                if error is None and not self.is_listening:
                    error = ConnectionRefusedError("nobody listens")
                if error is not None:
                    done(error)
                else:
                    done(self._session(learner, to_learner, patience_s, paths, began_s))

            if paths:
                shake_hands(self, paths[CONTROL], CHANNEL_ROUND_TRIPS, bounds, connected)
            else:
                self.time.at(began_s, lambda: connected(None))

        if ask_s is None or self._model is None:
            dial_channel()
        else:
            shake_hands(
                self,
                self._paths(learner),
                ASK_ROUND_TRIPS,
                Bounds(ask_s, ask_s * ASK_ROUND_TRIPS / LOOKUP_ROUND_TRIPS),
                lambda error: dial_channel() if error is None else done(error),
            )

    def _paths(self, learner: int, role: bytes = CONTROL) -> Paths:
        """Those of a new TCP connection."""
        region, faults = self._profile.region_of(learner), self._faults.get(str(learner))
        overtakes = self._stand_in is not None and role == CONTROL
        return {way: self._model.path(region, way, faults, overtakes) for way in WAYS}

    def _flow(
        self, session: Session, way: Direction, role: bytes, path: LinkPath
    ) -> InstantFlow | ShapedFlow:
        region = self._profile.region_of(session.learner)
        link, heard = self._profile.link(region), partial(session.heard, way, role)
        if self._stand_in is None:
            chunk = chunk_bytes(link, way)
        elif role == DATA:
            chunk = self._stand_in.chunk_bytes(link, way, self._profile.syncer_line_mbit_s)
        else:
            return OvertakingFlow(self.time, path, heard)
        return ShapedFlow(self.time, self._pump, self._pump.lane(region, way), path, chunk, heard)

    def _session(
        self,
        learner: int,
        to_learner: ToLearner,
        patience_s: Callable[[], float] | None,
        paths: Mapping[bytes, Paths],
        began_s: float,
    ) -> Session:
        """A session that stands; without `paths`, where nothing is shaped."""
        name = f"{next(self._names):032x}"
        session = Session(name, learner, self.time, self.syncer, to_learner)
        session.handshake_s = self.time.now - began_s
        session.stand_in = self._stand_in
        if not paths:
            session.flows = {(way, role): InstantFlow(self.time) for way in WAYS for role in ROLES}
        else:
            region, session.faults = (
                self._profile.region_of(learner),
                self._faults.get(str(learner)),
            )
            link = self._profile.link(region)
            session.one_way_s = link.rtt_ms / 2e3
            if session.faults is not None or self._profile.outages_of(region):
                session.patience_s = patience_s
            session.flows = {
                (way, role): self._flow(session, way, role, paths[role][way])
                for way in WAYS
                for role in ROLES
            }
        self.syncer.accept(session)
        session.begin()
        return session


# -------------------------------------------------------------------------------------------------
# The syncer's end.


class VirtualSyncerChannel:
    """The syncer's end of all sessions; `poll` parks the server's actor."""

    port = 0

    def __init__(self, network: VirtualNetwork) -> None:
        self.actor: Actor | None = None  # the server's; set before its first turn
        self._network, self._time = network, network.time
        self._sessions: dict[str, Session] = {}  # ended ones too: their bytes are asked for
        self._events: deque[Any] = deque()
        network.syncer = self

    @property
    def accepts(self) -> bool:
        """Whether a learner can connect."""
        return True

    # Called by sessions.

    def accept(self, session: Session) -> None:
        session.open_at_syncer = True
        self._sessions[session.name] = session

    def arrived(self, session: Session, event: Arrival) -> None:
        if session.open_at_syncer:
            session.up += event.num_bytes
            self._tell(event)

    def broken(self, session: Session, reason: str) -> None:
        """Bytes are here that are no message: that ends the connection."""
        if session.open_at_syncer:
            self._tell(Malformed(self.peer_address(session.name), reason))
            self.lost(session, reason)
            session.close_at_syncer()

    def lost(self, session: Session, reason: str) -> None:
        """The learner's end is gone, or silent for too long."""
        if session.open_at_syncer:
            session.open_at_syncer = False
            self._tell(Disconnected(session.name, reason))

    def _tell(self, event: Any) -> None:
        self._events.append(event)
        self.wake()

    # Called by the server, as `SyncerChannel` is.

    def poll(self, timeout_s: float) -> list[Any]:
        """What has come, after at most so long in virtual time."""
        if not self._events:
            self.actor.park(self._time.now + timeout_s)
        events = list(self._events)
        self._events.clear()
        return events

    def send(self, session: str, message: Message, payload: Any = None) -> bool:
        state = self._sessions.get(session)
        if state is None or not state.open_at_syncer:
            return False
        payloads = state.flows["down", DATA]
        if payload is not None and not payloads.is_free:
            payloads.when_free(self.wake)
            return False
        state.down += state.carry("down", message, payload)
        return True

    def trust(self, session: str, most_bytes: int, learner: str = "") -> None:
        """Nobody is a stranger here."""

    def odd(self, session: str) -> None:
        """Nor does anybody send what no learner sends."""

    def peer_address(self, session: str) -> str:
        """The learner's proxy address, as on a real machine."""
        return f"127.0.1.{self._sessions[session].learner + 1}"

    def wire_bytes(self, session: str) -> tuple[int, int]:
        state = self._sessions[session]
        return state.up, state.down

    def close_session(self, session: str) -> None:
        if self._sessions[session].open_at_syncer:
            self._sessions[session].close_at_syncer()

    def wake(self) -> None:
        """Let the server look at this instant."""
        if self.actor is not None and not self.actor.ended:
            self.actor.wake()

    def close(self) -> None:
        """The syncer is gone: every learner hears of it after its link's delay."""
        if self._network.syncer is self:
            self._network.syncer = None
        for session in self._sessions:
            self.close_session(session)
