"""A TCP proxy between learners and the syncer that delays bytes as a network profile says.

One process serves all learners. Each learner has a local address of its own, such as 127.0.1.1,
from which the proxy also dials the syncer: so the syncer notices a learner that went past its
proxy. Needs no root and leaves nothing behind.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.network.flows import (
    MAX_CHUNK_BYTES,
    Flow,
    Lane,
    Pump,
    capacity_bytes,
    chunk_bytes,
)
from dd_lightning.lab.network.link import SYN_RTO_S, Direction, LinkModel, PathFaults, unshaped

log = logging.getLogger(__name__)
SOCKET_BUFFER_BYTES = 256 * 1024  # kernel's share per socket and direction (Linux doubles it)
BACKLOG = 64
CONNECT_TIMEOUT_S = 10.0  # for the proxy's own dial to the syncer, which is on this machine
WARN_EVERY_S = 60.0


# --- One connection: two sockets, and a flow of delayed bytes in each direction -------------------


class Side(asyncio.BufferedProtocol):
    """One socket of a connection. What is read here goes through `flow` to the `other` side.

    A side is not read while its flow is full, and a flow keeps what the other side's socket does
    not take: so a slow receiver slows the sender down, as on a real link. Closes and resets travel
    as bytes do.
    """

    other: Side  # set as soon as both are made

    def __init__(
        self, pump: Pump, lane: Lane, flow: Flow, faults: PathFaults | None, open_sides: set[Side]
    ) -> None:
        self.flow = flow
        self.flow.hand_over = self._hand_over
        self._pump, self._lane, self._faults = pump, lane, faults
        self._open_sides = open_sides  # of all connections
        self._buffer = memoryview(bytearray(MAX_CHUNK_BYTES))
        self._transport: Any = None  # asyncio's, once the socket is connected
        self._may_read = False
        self._gone = self._reset = self._closed = False
        self._close_arrived = False  # at the other side
        self._is_over = False  # the connection is
        self._full = False  # this side's socket takes no more

    def open(self) -> None:
        """Begin to read."""
        self._may_read = True
        self._adjust_reading()

    def abort(self) -> None:
        """End both sides at once; what is on its way is lost."""
        for side in (self, self.other):
            side._forget()
            if side._transport is not None and not side._gone:
                # the other end sees a reset, which a mere close would not be
                sock = side._transport.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                side._transport.abort()

    def _forget(self) -> None:
        self._is_over = True
        self._open_sides.discard(self)

    def has_hung_up(self) -> bool:
        """Whether the socket's other end has closed, though nothing is read yet; False where the
        system cannot tell."""
        if self._gone or self._transport is None:
            return True
        if not hasattr(select, "POLLRDHUP"):
            return False
        poll = select.poll()
        poll.register(self._transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        return bool(poll.poll(0))

    def _takes_bytes(self) -> bool:
        return not (self._gone or self._transport is None or self._transport.is_closing())

    # asyncio calls these.

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        transport.set_write_buffer_limits(high=MAX_CHUNK_BYTES)
        asyncio.get_running_loop().call_soon(self._adjust_reading)  # this precedes any read

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer[: min(len(self._buffer), self.flow.room())]

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._buffer[:nbytes])
        if self._faults is not None:
            data = self._faults.alter(data, self._pump.now())
        self._pump.push(self._lane, self.flow, data)
        self._adjust_reading()

    def eof_received(self) -> bool:
        self._send_close()
        return True  # half open: the other direction goes on

    def connection_lost(self, exc: Exception | None) -> None:
        self._gone = True
        if not self._is_over and (exc is not None or not self._closed):
            self._reset = True
            self._send_close()

    def pause_writing(self) -> None:
        self._full = True

    def resume_writing(self) -> None:
        self._full = False
        self._pump.expect(self.other.flow)

    # The flow.

    def _send_close(self) -> None:
        self._closed = True
        self._pump.push(self._lane, self.flow, b"")

    def _adjust_reading(self) -> None:
        """Read only what the flow has room for (a chunk at least, to read in good portions)."""
        if not self._takes_bytes() or self._closed:
            return
        if not self._may_read or self.flow.room() < self.flow.chunk:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _hand_over(self) -> bool:
        """Write to the other side what has arrived; false while its socket takes no more."""
        now = self._pump.now()
        while not self.other._full:
            data = self.flow.pop_arrived(now)
            if data is None:
                self._adjust_reading()
                return True
            if not data:
                self._end_one_way()
            elif self.other._takes_bytes():  # else it is dropped
                self.other._transport.write(data)
        self._adjust_reading()
        return False

    def _end_one_way(self) -> None:
        """The other side hears that this one's end has closed or broken."""
        self._close_arrived = True
        if self._reset:
            self.abort()
        elif self.other._close_arrived:
            for side in (self, self.other):
                side._forget()
                if side._transport is not None:
                    side._transport.close()  # once what was written has left
        elif self.other._takes_bytes():
            self.other._transport.write_eof()


# --- The proxy of all learners --------------------------------------------------------------------


class ShapingProxy:
    """Delays every connection between learners and their syncer; `start()`, then `close()`.

    An outage loses nothing: bytes and closes are held back. Closing the proxy loses all that is on
    its way.

    Args:
        hosts: where each learner finds the syncer: a local IP address of its own, as 127.0.1.1.
        syncer_host: IP address that the syncer listens on; not a wildcard, which would take the
            ports of every address.
        ports: of the syncer: those of its store and its channels.
        start: `time.monotonic()` at which the outages' clocks begin; None: now.
        controlled: faults of single learners may be ordered with `control`. Only then the profile
            may be one without links.
    """

    def __init__(
        self,
        profile: WanProfile,
        hosts: Mapping[str, str],
        syncer_host: str,
        ports: Sequence[int],
        seed: int = 0,
        start: float | None = None,
        controlled: bool = False,
    ) -> None:
        if controlled and not profile.needs_proxy:
            profile = unshaped(profile)
        self._profile, self._hosts = profile, hosts
        self._syncer_host, self._ports = syncer_host, ports
        start = time.monotonic() if start is None else start
        self._model = LinkModel(profile, seed, start)
        self._regions = {learner: profile.region_of(k) for k, learner in enumerate(hosts)}
        self._faults: dict[str, PathFaults] = {}  # by learner, where controlled
        for learner, region in self._regions.items() if controlled else ():
            rng = Random(f"{seed}:faults:{learner}")
            self._faults[learner] = PathFaults(profile.link(region), region, start, rng)
        self._pump: Pump  # as soon as there is a loop
        self._warned_at: dict[str, float] = {}
        self._servers: list[asyncio.Server] = []
        self._open_sides: set[Side] = set()
        self._dials: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Listen at every learner's address.

        Raises:
            ValueError: one of them cannot be listened on.
        """
        self._pump = Pump(self._model, asyncio.get_running_loop())
        try:
            for learner in self._hosts:
                for port in self._ports:
                    await self._listen(learner, port)
        except BaseException:
            await self.close()
            raise

    def control(self, command: Mapping[str, Any]) -> None:
        """Begin a fault of one learner's connections, as `PathFaults.apply` takes it."""
        learner = command.get("learner")
        if learner not in self._faults:
            raise SettingError(f"learner {learner!r} is unknown here; known: {list(self._faults)}")
        self._faults[learner].apply(command, asyncio.get_running_loop().time())

    async def close(self) -> None:
        """Stop listening and drop all connections, with what is on its way."""
        for server in self._servers:
            server.close()
        for dial in list(self._dials):
            dial.cancel()
        await asyncio.gather(*self._dials, return_exceptions=True)
        for side in list(self._open_sides):
            side.abort()
        self._pump.close()
        await asyncio.sleep(0)  # transports finish closing in the next turn of the loop

    async def _listen(self, learner: str, port: int) -> None:
        host = self._hosts[learner]
        listener = _socket(host)  # accepted sockets inherit its buffer sizes
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, port))
        except OSError as error:
            listener.close()
            raise SettingError(
                f"the proxy of learner {learner} cannot listen on {host}:{port} "
                f"({error.strerror}). Each learner needs an address of its own: on Linux all of "
                "127.0.0.0/8 is there; elsewhere add one (macOS: `sudo ifconfig lo0 alias "
                f"{host}`) or run with network=none. Where the address is in use, the syncer must "
                "listen on one address instead of all."
            ) from error
        server = await asyncio.get_running_loop().create_server(
            lambda: self._accept(learner, port), sock=listener, backlog=BACKLOG
        )
        self._servers.append(server)

    def _accept(self, learner: str, port: int) -> Side:
        """A learner has dialled: make both sides of a new connection, and dial the syncer."""
        region, faults = self._regions[learner], self._faults.get(learner)
        link = self._profile.link(region)

        def side(way: Direction) -> Side:
            path = self._model.path(region, way, faults)
            flow = Flow(path, capacity_bytes(link, way), chunk_bytes(link, way))
            return Side(self._pump, self._pump.lane(region, way), flow, faults, self._open_sides)

        learner_side, syncer_side = side("up"), side("down")
        learner_side.other, syncer_side.other = syncer_side, learner_side
        self._open_sides |= {learner_side, syncer_side}
        dial = asyncio.ensure_future(self._dial(learner_side, learner, port))
        self._dials.add(dial)
        dial.add_done_callback(self._dials.discard)
        return learner_side

    async def _dial(self, learner_side: Side, learner: str, port: int) -> None:
        """Dial the syncer when the first packet is there; the learner's bytes wait for the answer.

        The learner's own connect() has returned by then, so it is here that a new connection costs
        its round trip (or, in an outage, the next try of a SYN: 1, 3, 7, … s after the first). A
        learner that hung up before a later try has sent none: the syncer never hears of it.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        await asyncio.sleep(learner_side.flow.path.dial(began) - began)
        if loop.time() - began >= SYN_RTO_S and learner_side.has_hung_up():
            learner_side.abort()
            return
        back = learner_side.other.flow.path.dial(loop.time())
        try:
            outgoing = await self._connect(learner, port)
        except OSError as error:  # a TimeoutError too
            self._warn_unreachable(learner, port, error, loop.time())
            await asyncio.sleep(back - loop.time())
            learner_side.abort()
            return
        learner_side.other.open()
        await loop.create_connection(lambda: learner_side.other, sock=outgoing)
        await asyncio.sleep(back - loop.time())
        learner_side.open()

    def _warn_unreachable(self, learner: str, port: int, error: OSError, now: float) -> None:
        """Once a minute and learner: it tries again several times a second."""
        if now - self._warned_at.get(learner, float("-inf")) >= WARN_EVERY_S:
            self._warned_at[learner] = now
            text = "learner %s: the syncer does not answer at %s:%s (%s)"
            log.warning(text, learner, self._syncer_host, port, error)

    async def _connect(self, learner: str, port: int) -> socket.socket:
        """A socket to the syncer whose source address is the learner's."""
        outgoing = _socket(self._syncer_host)
        try:
            outgoing.setblocking(False)
            outgoing.bind((self._hosts[learner], 0))
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                loop = asyncio.get_running_loop()
                await loop.sock_connect(outgoing, (self._syncer_host, port))
        except BaseException:
            outgoing.close()
            raise
        return outgoing


def _socket(host: str) -> socket.socket:
    """With fixed buffers: the kernel's would grow to 32 MiB and hide a slow receiver."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
    return sock


# --- The proxy as a process of its own ------------------------------------------------------------


def _take_commands(proxy: ShapingProxy) -> None:
    """Carry out the commands that come as lines of JSON on stdin. A wrong one changes nothing."""
    loop, stdin = asyncio.get_running_loop(), sys.stdin.fileno()
    begun = b""  # of a line

    def read() -> None:
        nonlocal begun
        data = os.read(stdin, 1 << 16)
        if not data:  # nobody is left to command
            loop.remove_reader(stdin)
        *lines, begun = (begun + data).split(b"\n")
        for line in lines:
            try:
                proxy.control(json.loads(line))
                log.info("did %s", line.decode())
            except (ValueError, TypeError, AttributeError) as error:  # no JSON, or no command
                log.error("refused %r: %s", line, error)

    loop.add_reader(stdin, read)


async def serve(profile: Mapping[str, Any], controlled: bool = False, **config: Any) -> None:
    """Run a proxy until a signal comes; the arguments are those of `ShapingProxy`."""
    proxy = ShapingProxy(WanProfile.from_config(profile), controlled=controlled, **config)
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    await proxy.start()
    if controlled:
        _take_commands(proxy)
    print(json.dumps({"ready": True}), flush=True)
    await stop.wait()
    await proxy.close()


def main() -> None:
    """`python -m dd_lightning.lab.network.proxy --config FILE.json`."""
    parser = argparse.ArgumentParser(description=__doc__)
    about = "JSON: the arguments of `serve`"
    parser.add_argument("--config", type=Path, required=True, help=about)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        asyncio.run(serve(**json.loads(parser.parse_args().config.read_text())))
    except (ValueError, OSError) as error:
        raise SystemExit(f"proxy: {error}") from None


if __name__ == "__main__":
    main()
