"""The shaping proxy on loopback: times, sharing, order, closes, back-pressure, whose address."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace
from validate_wan import expected_request_s

from dd_lightning.experiment.settings.network import WanProfile
from dd_lightning.lab.network.proxy import ShapingProxy
from dd_lightning.transport.addresses import free_pair
from tests import virtual_links
from tests.simulated_requests import simulated_times
from tests.support.idle_clock import now, run

pytestmark = [pytest.mark.integration, pytest.mark.patient]
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def profile(outages: tuple[dict[str, Any], ...] = (), **link: Any) -> WanProfile:
    values = {"rtt_ms": 80, "mbit_s": 100, "slow_start": False, **link}
    if "up_mbit_s" in values:
        del values["mbit_s"]
    return WanProfile.from_config(
        {"name": "test", "regions": ["a", "c", "b"], "syncer_region": "b", "outages": outages}
        | {"connections": None}
        | {"links": {"a-b": values, "c-b": values}, "learner_regions": ["a", "c"]}
    )


def proxy_to(port: int, wan: WanProfile, regions: str = "a") -> ShapingProxy:
    """With one learner per letter of `regions`."""
    hosts = {str(learner): f"127.0.1.{learner + 1}" for learner in range(len(regions))}
    wan = replace(wan, learner_regions=tuple(regions))
    return ShapingProxy(wan, hosts, "127.0.0.1", [port], start=now())


@asynccontextmanager
async def shaped(
    wan: WanProfile, handler: Handler, regions: str = "a"
) -> AsyncIterator[tuple[ShapingProxy, int]]:
    """A server behind such a proxy."""
    ended: list[asyncio.Task[Any] | None] = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ended.append(asyncio.current_task())
        try:
            await handler(reader, writer)
        finally:
            await hang_up(writer)

    server = await asyncio.start_server(handle, "127.0.0.1", free_pair("127.0.0.1"))
    port = server.sockets[0].getsockname()[1]
    proxy = proxy_to(port, wan, regions)
    await proxy.start()
    try:
        yield proxy, port
    finally:
        await proxy.close()
        server.close()
        await asyncio.gather(*filter(None, ended), return_exceptions=True)


async def hang_up(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError):  # the other end was faster
        await writer.wait_closed()


@asynccontextmanager
async def dial(
    learner: int, port: int
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(f"127.0.1.{learner + 1}", port)
    try:
        yield reader, writer
    finally:
        await hang_up(writer)


async def swallow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read to the end, then say so."""
    while await reader.read(2**16):
        pass
    writer.write(b"k")
    await writer.drain()


async def send_all(learner: int, port: int, size: int) -> float:
    """Seconds from the dial until the server has said that it read everything."""
    begin = now()
    async with dial(learner, port) as (reader, writer):
        writer.write(bytes(size))
        writer.write_eof()
        assert await reader.read() == b"k"
        return now() - begin


async def request_times(wan, sizes, repeats, warm_up_bytes=0, idle_s=0.0):
    """Seconds from each request to its acknowledgement, by size; as `simulated_times`."""

    async def acknowledge(reader, writer):
        assert writer.get_extra_info("peername")[0] == "127.0.1.1"
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                await reader.readexactly(int.from_bytes(await reader.readexactly(8)))
                writer.write(b"k")

    async def request(size):
        begin = now()
        writer.write(size.to_bytes(8) + bytes(size))
        await reader.readexactly(1)
        return now() - begin

    times = {size: [] for size in sizes}
    async with shaped(wan, acknowledge) as (_, port), dial(0, port) as (reader, writer):
        if warm_up_bytes:
            await request(warm_up_bytes)
        for size in [*sizes] * repeats:
            await asyncio.sleep(idle_s)
            times[size].append(await request(size))
    return times


def test_warm_requests_agree_with_kernel_tcp_and_the_model() -> None:
    """80 ms, 100 Mbit/s against the times measured over a TUN link."""
    kernel = {10_000: 0.082, 100_000: 0.090, 1_000_000: 0.166, 8_000_000: 0.757}
    wan, warm_up = profile(slow_start=True), max(kernel)
    for size, (seconds,) in run(request_times(wan, kernel, 1, warm_up)).items():
        for expected in (kernel[size], expected_request_s(wan, "a", size, warm_up)):
            assert seconds == pytest.approx(expected, rel=0.05, abs=0.01)


SIZES = [10_000, 100_000, 1_000_000]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "sizes", "options", "rel"),
    [
        ({}, [*SIZES, 4_000_000], {"repeats": 2, "warm_up_bytes": 4_000_000}, 0.05),
        ({}, SIZES, {"repeats": 2, "warm_up_bytes": 1_000_000, "idle_s": 0.5}, 0.15),
        ({"window_mib": 0.25}, [2_000_000], {"repeats": 1, "warm_up_bytes": 500_000}, 0.15),
    ],
    ids=["warm", "after idle", "window"],
)
def test_requests_take_as_long_as_simulated(link, sizes, options, rel) -> None:
    wan = virtual_links.profile(**link)
    measured = run(request_times(wan, sizes, **options))
    for size, times in simulated_times(wan, sizes, **options).items():
        assert measured[size] == pytest.approx(times, rel=rel, abs=0.01)


@pytest.mark.slow
def test_an_outage_costs_as_much_as_simulated() -> None:
    size, seconds = 100_000, 1.0
    wan = virtual_links.profile(({"region": "a", "start_s": 0.8, "seconds": seconds},))
    for times in (run(request_times(wan, [size], 20)), simulated_times(wan, [size], 20)):
        assert seconds - 0.04 <= max(times[size]) <= 2.1 * seconds + 1.0


@pytest.mark.parametrize(("regions", "share"), [("aa", 2), ("ac", 1)])
def test_only_learners_of_one_region_share_its_bandwidth(regions: str, share: int) -> None:
    size = 2_000_000

    async def both() -> list[float]:
        async with shaped(profile(), swallow, regions) as (_, port):
            return await asyncio.gather(*(send_all(k, port, size) for k in range(2)))

    wire = size * 8 * 1500 / 1448 / 100e6
    # handshake, round trip, bytes
    assert run(both()) == pytest.approx([0.16 + share * wire] * 2, rel=0.05)


def test_up_and_down_have_their_own_rates() -> None:
    up, down = 250_000, 2_500_000

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(up)
        writer.write(b"k")
        await reader.readexactly(1)
        writer.write(bytes(down))
        await writer.drain()

    async def times() -> tuple[float, float]:
        wan = profile(up_mbit_s=10, down_mbit_s=100)
        async with shaped(wan, answer) as (_, port):
            marks = [now()]
            async with dial(0, port) as (reader, writer):
                for data, size in ((bytes(up), 1), (b"k", down)):
                    writer.write(data)
                    await reader.readexactly(size)
                    marks.append(now())
            return marks[1] - marks[0], marks[2] - marks[1]

    wire = 250_000 * 8 * 1500 / 1448 / 10e6
    # the first with the handshake
    assert run(times()) == pytest.approx([0.16 + wire, 0.08 + wire], rel=0.1)


def test_bytes_arrive_whole_and_in_order_under_jitter_and_loss() -> None:
    data = random.Random(0).randbytes(3_000_000)

    async def digest(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(hashlib.sha256(await reader.readexactly(len(data))).digest())
        writer.write(data)
        await writer.drain()

    async def exchange() -> tuple[bytes, bytes]:
        wan = profile(jitter_ms=20, loss=0.02, tcp="bbr", rtt_ms=20)
        async with shaped(wan, digest) as (_, port), dial(0, port) as (reader, writer):
            writer.write(data)
            return await reader.readexactly(32), await reader.readexactly(len(data))

    assert run(exchange()) == (hashlib.sha256(data).digest(), data)


def test_outage_holds_bytes_and_the_close() -> None:
    """A close in an outage is seen after it; another region's learner notices nothing."""
    begin_s, seconds = 0.5, 1.0
    outage = {"region": "a", "start_s": begin_s, "seconds": seconds}

    async def scenario() -> None:
        seen: dict[str, float] = {}

        async def note(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            learner = writer.get_extra_info("peername")[0]
            await reader.readexactly(1)
            seen[f"{learner} opened"] = now()
            while await reader.read(2**16):
                seen[f"{learner} bytes"] = now()
            seen[f"{learner} closed"] = now()

        async with shaped(profile((outage,)), note, "ac") as (_, port):
            writers = []
            for learner in range(2):
                _, writer = await asyncio.open_connection(f"127.0.1.{learner + 1}", port)
                writer.write(b"x")
                writers.append(writer)
            await asyncio.sleep(begin_s + 0.1 - now())  # into the outage
            for writer in writers:
                writer.write(bytes(1000))
                await hang_up(writer)
            sent = now()
            while len(seen) < 6:
                await asyncio.sleep(0.01)
        over = begin_s + seconds
        assert seen["127.0.1.1 opened"] < begin_s and seen["127.0.1.2 closed"] < over
        assert over <= seen["127.0.1.1 bytes"] <= sent + 2.1 * seconds + 1
        assert seen["127.0.1.1 closed"] >= seen["127.0.1.1 bytes"]

    run(scenario())


def test_a_dial_given_up_in_an_outage_never_arrives_and_a_new_one_does_not_wait_for_it() -> None:
    begin_s, seconds = 0.0, 1.5
    outage = {"region": "a", "start_s": begin_s, "seconds": seconds}

    async def scenario() -> tuple[int, float]:
        """Connections that the syncer saw, and seconds from the link's return to its hearing."""
        heard: list[float] = []

        async def note(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            heard.append(now())
            await reader.read()

        async with shaped(profile((outage,)), note) as (_, port):
            over = now() + begin_s + seconds
            for _ in range(3):  # each given up before its SYN is tried again (after 3 s)
                async with dial(0, port) as (_, writer):
                    writer.write(b"x")
                    await asyncio.sleep(0.3)
            await asyncio.sleep(over + 0.05 - now())
            async with dial(0, port) as (_, writer):
                writer.write(b"x")
                while not heard:
                    await asyncio.sleep(0.01)
                first = heard[0]
                await asyncio.sleep(over + 2.5 - now())  # past every later try
        return len(heard), first - over

    connections, after_s = run(scenario())
    assert connections == 1
    assert after_s < 1.2  # a try of a SYN of the first dials comes 1.5 s after the link's return


def test_a_reset_travels_as_bytes_do() -> None:
    """A learner that is killed with unread bytes resets; the syncer's end breaks later."""
    broken: list[float] = []

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                writer.write(bytes(1000))
                await writer.drain()
                await asyncio.sleep(0.01)
        except ConnectionError:
            broken.append(now())

    async def scenario() -> float:
        async with shaped(profile(), talk) as (proxy, port), dial(0, port) as (reader, writer):
            await reader.readexactly(5000)
            killed = now()
            writer.transport.abort()
            while not broken:
                await asyncio.sleep(0.01)
            while proxy._open_sides:
                await asyncio.sleep(0.01)
            return killed

    killed = run(scenario())
    assert broken[0] - killed >= 0.04


def test_memory_is_bounded_when_the_receiver_does_not_read() -> None:
    """The sender is stopped; what the proxy holds is what its flow may hold."""
    release = asyncio.Event()
    total = 64 * 2**20

    async def stubborn(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await release.wait()
        size = 0
        while data := await reader.read(2**20):
            size += len(data)
        writer.write(size.to_bytes(8))
        await writer.drain()

    async def scenario() -> None:
        wan = profile(rtt_ms=10, mbit_s=2000, tcp="none")
        async with shaped(wan, stubborn) as (proxy, port), dial(0, port) as (reader, writer):
            writer.write(bytes(total))
            writer.write_eof()
            while not any(side._transport for side in proxy._open_sides):
                await asyncio.sleep(0)
            (flow,) = (side.flow for side in proxy._open_sides if side._transport)  # the learner's
            left, before = writer.transport.get_write_buffer_size, total + 1
            while left() != before or flow.room() >= flow.chunk:
                before = left()
                await asyncio.sleep(0.2)
            assert flow.room() >= 0 and flow.capacity < 16 * 2**20
            assert before > total * 3 / 4  # is still the sender's
            release.set()
            assert int.from_bytes(await reader.read()) == total
            assert flow.room() == flow.capacity

    run(scenario())


def test_a_new_connection_costs_a_round_trip() -> None:
    async def scenario() -> float:
        async with shaped(profile(), swallow) as (_, port):
            return await send_all(0, port, 10)

    assert run(scenario()) == pytest.approx(0.16, abs=0.02)


def test_new_connections_do_not_hold_up_the_others() -> None:
    """Handshakes take a round trip of their own, not of the pipe that all share."""

    async def scenario() -> float:
        async with shaped(profile(rtt_ms=400, mbit_s=1000), swallow, "aa") as (_, port):
            sending = asyncio.create_task(send_all(0, port, 10_000_000))
            while not sending.done():
                async with dial(1, port):
                    await asyncio.sleep(0.02)
            return await sending

    assert run(scenario()) == pytest.approx(0.8 + 80e6 * 1500 / 1448 / 1e9, rel=0.1)


def test_a_syncer_that_is_away_is_a_closed_connection() -> None:
    async def scenario() -> None:
        server = await asyncio.start_server(swallow, "127.0.0.1", free_pair("127.0.0.1"))
        port = server.sockets[0].getsockname()[1]
        server.close()
        await server.wait_closed()
        proxy = proxy_to(port, profile())
        await proxy.start()
        try:
            async with dial(0, port) as (reader, _):
                begin = now()
                with pytest.raises(ConnectionError):
                    await reader.readexactly(1)
                assert now() - begin >= 0.08
        finally:
            await proxy.close()

    run(scenario())


@pytest.mark.parametrize("host", ["127.0.1.1", "192.0.2.1"])  # in use; not on this machine
def test_an_address_that_cannot_be_bound_is_named(host: str) -> None:
    async def scenario() -> None:
        server = await asyncio.start_server(swallow, "127.0.1.1", 0)
        port = server.sockets[0].getsockname()[1]
        proxy = ShapingProxy(profile(), {"7": host}, "127.0.0.1", [port])
        try:
            with pytest.raises(ValueError, match=rf"learner 7 cannot listen on {host}:{port}"):
                await proxy.start()
        finally:
            server.close()

    run(scenario())


def test_first_bytes_wait_for_the_dial_where_asyncio_ignores_an_early_pause(monkeypatch) -> None:
    def as_in_python_3_11_2(transport, fd, callback, *args):
        if not transport.is_closing():
            transport._loop._add_reader(fd, callback, *args)

    name = "asyncio.selector_events._SelectorTransport._add_reader"
    monkeypatch.setattr(name, as_in_python_3_11_2)

    async def repeat(reader, writer):
        writer.write(await reader.read(5))

    async def ask():
        async with shaped(profile(), repeat) as (_, port):
            began = now()
            reader, writer = await asyncio.open_connection("127.0.1.1", port)
            writer.write(b"first")
            try:
                assert await asyncio.wait_for(reader.read(), 5) == b"first"
                round_trips = (now() - began) / 0.08
                assert round_trips > 1.9  # one for the dial, and one for the request
            finally:
                await hang_up(writer)

    run(ask())
