"""Proxies and port mappings on loopback: small ones in threads, and Debian's real ones."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from dd_lightning.transport.addresses import free_pair
from tests.support.servers import program
from tests.syncer_process import until


@contextlib.contextmanager
def forwarder(
    port: int, greet: Callable[[socket.socket], bool] = lambda _: True, source: str = "127.0.0.1"
) -> Iterator[str]:
    """The `host:port` of a server that leads to `port`, from `source`, if `greet` agrees."""

    def carry(one: socket.socket, other: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := one.recv(1 << 16):
                other.sendall(data)
        with contextlib.suppress(OSError):
            other.shutdown(socket.SHUT_WR)

    def serve(near: socket.socket, *_: object) -> None:
        if greet(near):
            with socket.create_connection(("127.0.0.1", port), 60, (source, 0)) as far:
                back = threading.Thread(target=carry, args=(far, near), daemon=True)
                back.start()
                carry(near, far)
                back.join(60)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve) as server:
        server.daemon_threads = True
        server.socket.listen(64)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def dialogue(*turns: tuple[bytes, bytes], connects: bool = True) -> Callable[[socket.socket], bool]:
    """A proxy's greeting: each request that it expects, and its answer."""

    def greet(client: socket.socket) -> bool:
        for request, answer in turns:
            if client.recv(len(request), socket.MSG_WAITALL) != request:
                return False
            client.sendall(answer)
        return connects

    return greet


@contextlib.contextmanager
def real_proxy(scheme: str, folder: Path, user: str, password: str) -> Iterator[str]:
    """The `host:port` of tinyproxy ("http") or microsocks ("socks5")."""
    port = free_pair("127.0.0.1")
    if scheme == "http":
        config = folder / "tinyproxy.conf"
        config.write_text(f"Listen 127.0.0.1\nPort {port}\nBasicAuth {user} {password}\n")
        command = [program("tinyproxy"), "-d", "-c", str(config)]
    else:
        command = [program("microsocks"), "-i", "127.0.0.1", "-p", str(port)]
        command += ["-u", user, "-P", password]

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command) as process:
        try:
            until(listens)
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()
