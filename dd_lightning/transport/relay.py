"""Joins two TCP connections, so that ZeroMQ can use one that it has not made itself.

ZeroMQ adopts no connected socket. A connection that came to the store's port, or that goes through
a proxy, is therefore joined to a local one of ZeroMQ's. On Linux the bytes stay in the kernel.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import socket
import threading
from collections.abc import Coroutine
from typing import Any

CHUNK_BYTES = 1 << 20
LOCAL_BUFFER_BYTES = 512 << 10
STALLED_S = 600.0  # a connection that takes no chunk for so long is closed
HALF_OPEN_S = 5.0  # after one end has closed, the other has so long to follow
STOP_S = 5.0


def limit_buffers(local: socket.socket) -> None:
    """Keep the local socket's buffers small: data queued there cannot take a faster connection."""
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        local.setsockopt(socket.SOL_SOCKET, option, LOCAL_BUFFER_BYTES)


async def until_readable(connection: socket.socket) -> None:
    """Wait for bytes, or for the end of the connection."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(connection.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(connection.fileno())


class Relay:
    """An event loop in a thread of its own, in which connections are joined."""

    def __init__(self, name: str) -> None:
        self._pipe = os.pipe()  # shared by all connections, and empty between two moves
        with contextlib.suppress(AttributeError, OSError):  # a smaller one is only slower
            fcntl.fcntl(self._pipe[0], fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
        self._tasks: set[asyncio.Task[None]] = set()
        self._pumps: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._linger_s: asyncio.Future[float] = self._loop.create_future()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the loop, at most until `close`. Any thread may call this."""

        def begin() -> None:
            task = asyncio.create_task(work)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        if threading.current_thread() is self._thread:
            begin()
        else:
            self._loop.call_soon_threadsafe(begin)

    def close(self, linger_s: float = 0.0) -> None:
        """End all work. Joined connections first get `linger_s` to deliver what they hold."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._linger_s.set_result, linger_s)
            self._thread.join(linger_s + STOP_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._until_closed())
        for end in self._pipe:
            os.close(end)

    async def _until_closed(self) -> None:
        linger_s = await self._linger_s
        if self._pumps:
            await asyncio.wait(self._pumps, timeout=linger_s)

    async def join(self, first: socket.socket, other: socket.socket) -> None:
        """Carry bytes both ways until the connections end. The caller closes them."""
        for end in (first, other):
            end.setblocking(False)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pumps = {
            asyncio.create_task(self._pump(*ends)) for ends in ((first, other), (other, first))
        }
        self._pumps |= pumps
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait(pumps, timeout=HALF_OPEN_S)
        finally:
            self._pumps -= pumps
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)

    async def _pump(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError, EOFError):
            while True:
                rest = await self._move_until_full(source, target)
                async with asyncio.timeout(STALLED_S):
                    await self._loop.sock_sendall(target, rest)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    async def _move_until_full(self, source: socket.socket, target: socket.socket) -> bytes:
        """Move bytes until `target` is full, and return those that it has not taken."""
        full: asyncio.Future[bytes] = self._loop.create_future()

        def move() -> None:
            try:
                if not full.done() and (rest := self._move(source, target)):
                    full.set_result(rest)
            except BlockingIOError:
                return
            except (OSError, EOFError) as error:
                full.set_exception(error)

        self._loop.add_reader(source.fileno(), move)
        try:
            return await full
        finally:
            self._loop.remove_reader(source.fileno())

    def _move(self, source: socket.socket, target: socket.socket) -> bytes:
        """Move one chunk, and return what is left of it. Raises EOFError at the source's end."""
        if hasattr(os, "splice"):
            outlet, inlet = self._pipe
            if left := os.splice(source.fileno(), inlet, CHUNK_BYTES):
                with contextlib.suppress(OSError):  # sending the rest meets it again
                    left -= os.splice(outlet, target.fileno(), left)
                return os.read(outlet, left) if left else b""
        elif data := source.recv(CHUNK_BYTES):
            return data
        raise EOFError
