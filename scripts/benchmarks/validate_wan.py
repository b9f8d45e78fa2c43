"""Measures what the shaping proxy does to request-acknowledge times: model and measured.

python scripts/benchmarks/validate_wan.py three_continents
    [bandwidth_scale=0.1 syncer_region=eu_west ...]
"""

from __future__ import annotations

import contextlib
import json
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

from omegaconf import OmegaConf

from dd_lightning.experiment.settings.composing import compose
from dd_lightning.experiment.settings.network import LINK_SETTINGS, WanProfile
from dd_lightning.lab.network.link import LinkModel
from dd_lightning.transport.addresses import free_pair

SIZES = (10_000, 100_000, 1_000_000, 8_000_000)
REPEATS = 5
MAX_REQUEST_S = 10.0  # sizes that the profile makes slower than this are left out
STOP_TIMEOUT_S = 5.0

# -------------------------------------------------------------------------------------------------
# Requests and their acknowledgements over a real connection, and what the link model expects.


PROBE_TIMEOUT_S = 60.0  # for each wait of either end
_LENGTH = struct.Struct(">Q")
_MAX_REQUEST_BYTES = 2**30
_ACK = b"k"


class AckServer:
    """Reads length-prefixed requests and answers each with one byte; a context manager.

    `connections` holds them in order, `sources` the source address of each.

    Args:
        receive_bytes: of each connection's buffer, which limits its TCP window; None: the system's.
    """

    def __init__(self, host: str = "127.0.0.1", receive_bytes: int | None = None) -> None:
        self.sources: list[str] = []
        self._listener = socket.create_server((host, free_pair(host)))
        if receive_bytes is not None:  # accepted sockets inherit it
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        self.host, self.port = self._listener.getsockname()[:2]
        self._threads: list[threading.Thread] = []
        self.connections: list[socket.socket] = []

    def __enter__(self) -> Self:
        self._start(self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        for sock in (self._listener, *self.connections):
            with contextlib.suppress(OSError):  # the other end was faster
                sock.shutdown(socket.SHUT_RDWR)  # wakes a thread that waits in it
        for thread in self._threads:
            thread.join(PROBE_TIMEOUT_S)
        for sock in (self._listener, *self.connections):
            sock.close()

    def _start(self, target: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                connection, source = self._listener.accept()
            except OSError:
                return  # closed
            self.sources.append(source[0])
            self.connections.append(connection)
            self._start(self._answer, connection)

    def _answer(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        buffer = bytearray(2**16)
        try:
            while header := connection.recv(_LENGTH.size, socket.MSG_WAITALL):
                left = _LENGTH.unpack(header)[0]
                if left > _MAX_REQUEST_BYTES:
                    return
                while left:
                    got = connection.recv_into(buffer, min(left, len(buffer)))
                    if not got:
                        return
                    left -= got
                connection.sendall(_ACK)
        except OSError:
            return  # closed or reset under us


def request_times(
    address: tuple[str, int],
    sizes: Iterable[int],
    repeats: int,
    warm_up_bytes: int = 0,
    *,
    idle_s: float = 0.0,
    congestion: str | None = None,
) -> dict[int, list[float]]:
    """Seconds from sending a request of each size to its acknowledgement, over one connection.

    Args:
        repeats: requests of each size; sizes take turns, so that a disturbance hits them all.
        warm_up_bytes: a first request that is not counted and opens the TCP window.
        idle_s: pause before each request.
        congestion: TCP's congestion control by name (Linux); None: the system's.
    """
    times: dict[int, list[float]] = {size: [] for size in sizes}
    family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as connection:
        connection.settimeout(PROBE_TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if congestion is not None:
            # before connecting: a connection that began with bbr is paced for ever, which spreads
            # each flight of another control's slow start over half a round trip
            name = congestion.encode()
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)
        connection.connect(address)

        def request(size: int) -> float:
            message = _LENGTH.pack(size) + bytes(size)
            begin = time.monotonic()
            connection.sendall(message)
            if connection.recv(1) != _ACK:
                raise ConnectionError(f"no acknowledgement for a request of {size} bytes")
            return time.monotonic() - begin

        if warm_up_bytes:
            request(warm_up_bytes)
        for _ in range(repeats):
            for size in times:
                time.sleep(idle_s)
                times[size].append(request(size))
    return times


def expected_request_s(
    profile: WanProfile, region: str, num_bytes: int, warm_up_bytes: int = 0
) -> float:
    """What the link model says for the same exchange, without outages' hits."""
    model = LinkModel(profile)
    up = model.path(region, "up")
    down = model.path(region, "down")
    begin = 0.0
    if warm_up_bytes:
        begin = down.send(up.send(begin, warm_up_bytes), len(_ACK))
    return down.send(up.send(begin, _LENGTH.size + num_bytes), len(_ACK)) - begin


# -------------------------------------------------------------------------------------------------
# The command.


def load(name: str, overrides: list[str]) -> dict[str, Any]:
    """The network of this name, with the one connection that this script measures."""
    words = [f"network={name}", "network.connections=null"]
    network = compose([*words, *(f"network.{word}" for word in overrides)]).network
    config = OmegaConf.to_container(network, resolve=True)
    assert isinstance(config, dict)
    return config


def table(profile: WanProfile) -> list[dict[str, str]]:
    """The links as they are applied, a row for each learner region; `*` marks the assumed."""
    rows = []
    for region in dict.fromkeys(profile.learner_regions):
        link = profile.link(region)
        row = {"region": region, "syncer_region": profile.syncer_region}
        for name in LINK_SETTINGS:
            value = getattr(link, name)
            text = f"{value:g}" if isinstance(value, float) else str(value)
            row[name] = text + ("*" if name in profile.assumed else "")
        row["outages"] = ", ".join(
            f"{o.seconds:g} s at {o.start_s:g} s"
            + ("" if o.every_s is None else f" every {o.every_s:g} s")
            for o in profile.outages_of(region)
        )
        rows.append(row)
    return rows


def validate(config: dict[str, Any]) -> None:
    """Print the table of what is applied, then model against measured."""
    profile = WanProfile.from_config(config)
    if not profile.needs_proxy:
        raise ValueError(f"network {profile.name} shapes nothing; there is nothing to measure")
    for row in table(profile):
        print("  ".join(f"{key}={value}" for key, value in row.items()))
    regions = list(dict.fromkeys(profile.learner_regions))
    with AckServer() as server, tempfile.TemporaryDirectory() as folder:
        # one learner in each region, called like it
        hosts = {region: f"127.0.1.{index + 1}" for index, region in enumerate(regions)}
        values = {"profile": {**config, "learner_regions": regions}, "hosts": hosts}
        values |= {"syncer_host": server.host, "ports": [server.port]}
        file = Path(folder) / "proxy.json"
        file.write_text(json.dumps(values))
        command = (sys.executable, "-m", "dd_lightning.lab.network.proxy", "--config", str(file))
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as proxy:
            assert proxy.stdout is not None
            try:
                if not proxy.stdout.readline():
                    raise ValueError("the proxy did not start; its own message is above")
                print(f"{'region':16}{'bytes':>10}{'model s':>10}{'measured s':>12}{'worst s':>10}")
                for region, host in hosts.items():
                    measure(profile, region, (host, server.port))
            finally:
                proxy.terminate()
                proxy.wait(STOP_TIMEOUT_S)


def measure(profile: WanProfile, region: str, address: tuple[str, int]) -> None:
    """Print the rows of one region."""
    sizes = [n for n in SIZES if expected_request_s(profile, region, n) < MAX_REQUEST_S] or [1000]
    warm_up = max(sizes)
    for size, times in request_times(address, sizes, REPEATS, warm_up).items():
        model = expected_request_s(profile, region, size, warm_up)
        median = statistics.median(times)
        print(f"{region:16}{size:10}{model:10.3f}{median:12.3f}{max(times):10.3f}")


if __name__ == "__main__":
    try:
        validate(load(sys.argv[1] if len(sys.argv) > 1 else "three_continents", sys.argv[2:]))
    except ValueError as error:
        raise SystemExit(f"validate_wan: {error}") from None
