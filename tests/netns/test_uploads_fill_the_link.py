"""Uploads over the kernel's TCP get what plain sockets get of a long link, and lose no lease."""

from __future__ import annotations

import itertools
import selectors
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from dd_lightning.protocol.config import Timeouts
from dd_lightning.protocol.messages import Pong, Progress
from dd_lightning.transport.frames import PIECES, Arrival
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import StoreServer, lookup, rendezvous_values
from dd_lightning.transport.syncer_channel import SyncerChannel
from tests.netns.namespaces import ADDRESSES, Link, Shape, inside, joined_namespaces, unavailable
from tests.transport_samples import contribution

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.skipif(bool(unavailable()), reason=unavailable()),
]
ROUND_TRIP_S = 0.15
PAYLOAD_BYTES = 64 << 20
REPORT_S = 0.1
WARM_S, MEASURED_S = 4.0, 18.0
TIMEOUTS = Timeouts()


def plain_bit_s(link: Link) -> float:
    """What as many plain sockets carry, with BBR, that always have something to send."""
    with ExitStack() as close, selectors.DefaultSelector() as ends:
        with inside(link.names[1]):
            listener = close.enter_context(socket.create_server((ADDRESSES[1], 0)))
        for _ in PIECES:
            with inside(link.names[0]):
                sender = close.enter_context(socket.create_connection(listener.getsockname(), 30))
            sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
            sender.setblocking(False)
            ends.register(sender, selectors.EVENT_WRITE)
            ends.register(close.enter_context(listener.accept()[0]), selectors.EVENT_READ)
        buffer, received, began_s = bytearray(1 << 20), 0, time.monotonic() + WARM_S
        while (now := time.monotonic()) < began_s + MEASURED_S:
            for end, event in ends.select(0.1):
                if event == selectors.EVENT_WRITE:
                    end.fileobj.send(buffer)
                else:
                    received += end.fileobj.recv_into(buffer) * (now >= began_s)
        return 8 * received / MEASURED_S


class Syncer:
    """Takes what comes and answers reports; in a thread of its own."""

    def __init__(self, channel: SyncerChannel) -> None:
        self.channel, self.stops = channel, False
        self.reports_s: list[float] = []  # when each came
        self.uploads = 0

    def run(self) -> None:
        while not self.stops:
            for event in self.channel.poll(0.01):
                assert isinstance(event, Arrival), event
                self.channel.trust(event.session, PAYLOAD_BYTES)
                if isinstance(event.message, Progress):
                    self.reports_s.append(time.monotonic())
                    self.channel.send(event.session, Pong(generation=1, ping=1))
                else:
                    self.uploads += 1


def own_bit_s(
    link: Link, advertise: str = "", least_uploads: int = 1, warm_s: float = WARM_S
) -> tuple[float, float]:
    """What payloads carry, one after the other; and the longest time without a report."""
    with ExitStack() as close:
        with inside(link.names[1]):
            channel = close.enter_context(closing(SyncerChannel(ADDRESSES[1], insecure=True)))
            values = rendezvous_values("run", channel.port, advertise=advertise)
            store = StoreServer(f"tcp://{ADDRESSES[1]}:0", values, True, channel.origins)
        close.callback(store.close)
        syncer = Syncer(channel)
        polling = close.enter_context(ThreadPoolExecutor(1)).submit(syncer.run)
        close.callback(setattr, syncer, "stops", True)
        with inside(link.names[0]):
            learner = LearnerChannel(
                lookup(store.address, 30),
                most_bytes=PAYLOAD_BYTES,
                silence_s=lambda: TIMEOUTS.silence,
                connect_timeout_s=30,
            )
        close.callback(learner.close)
        payload = contribution(data := memoryview(bytes(PAYLOAD_BYTES)))
        began_s, report_s, before = time.monotonic() + warm_s, 0.0, 0
        is_admitted = False
        while (now := time.monotonic()) < began_s + MEASURED_S:
            if now >= report_s:
                assert learner.send(Progress(generation=1, step=1, odometer=2))
                report_s = now + REPORT_S
            if is_admitted and learner.can_upload():
                learner.send(payload, data)
            for event in learner.poll(0.005):
                assert isinstance(event, Arrival), event
                is_admitted = True
            if is_admitted and now < began_s:
                before = channel.wire_bytes(learner.session)[0]
        carried = channel.wire_bytes(learner.session)[0] - before
        syncer.stops = True
        polling.result()
    assert syncer.uploads >= least_uploads
    gaps = [later - one for one, later in itertools.pairwise([*syncer.reports_s, now])]
    return 8 * carried / MEASURED_S, max(gaps)


# With loss, the emulated link needs nearly a whole core for 200 Mbit/s, and the result at that rate
# varies widely on two cores.
@pytest.mark.parametrize(("loss", "rate_bit_s"), [(0.0, 200e6), (0.01, 100e6)])
def test_uploads_get_nine_tenths_of_what_plain_sockets_get(loss: float, rate_bit_s: float) -> None:
    shape = Shape(rate_bit_s=rate_bit_s, delay_s=ROUND_TRIP_S / 2, loss=loss)
    with joined_namespaces(shape) as link:
        with inside(link.names[0]):
            # as on most machines, BBR is not the default: the channel has to ask for it
            Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")
        own, silent_s = own_bit_s(link)
        direct, _ = own_bit_s(link, advertise=ADDRESSES[1])
        plain = plain_bit_s(link)
    print(
        f"loss {loss}: {own / 1e6:.0f} Mbit/s, plain sockets {plain / 1e6:.0f}, ratio "
        f"{own / plain:.2f}; at most {silent_s:.2f} s between two reports; "
        f"one port has {own / direct:.2f} of the rate to the channel's own"
    )
    assert own >= 0.9 * plain
    assert silent_s < TIMEOUTS.lease
