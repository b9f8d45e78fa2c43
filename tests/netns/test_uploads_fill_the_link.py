"""Uploads over the kernel's TCP: they fill a long link, and small messages stay quick."""

from __future__ import annotations

import gc
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest

from dd_lightning.protocol import Pong, Progress
from dd_lightning.transport import Arrival, LearnerChannel, Rendezvous, SyncerChannel
from dd_lightning.transport.frames import CONTROL
from dd_lightning.transport.tcp import connection_of
from tests.netns.namespaces import ADDRESSES, Shape, inside, joined_namespaces, unavailable
from tests.netns.stalls import watched
from tests.transport_samples import contribution

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.skipif(bool(unavailable()), reason=unavailable()),
]
ROUND_TRIP_S, RATE_BIT_S = 0.15, 200e6
PAYLOAD_BYTES = 64 << 20
PING_S = 0.1
MEASURED_S = 23.0
SLOW_S = 1.3 * ROUND_TRIP_S
QUIET = 0.02  # share of the time for which the machine may stand still


class Syncer:
    """Takes what comes and answers pings; in a thread of its own."""

    def __init__(self, channel: SyncerChannel) -> None:
        self.channel = channel
        self.stops = False
        self.uploads_s: list[float] = []  # when each was whole

    def run(self) -> None:
        while not self.stops:
            for event in self.channel.poll(0.01):
                if isinstance(event, Arrival):
                    self.channel.trust(event.session, PAYLOAD_BYTES)
                    if isinstance(event.message, Progress):
                        answer = Pong(generation=1, ping=event.message.ping)
                        self.channel.send(event.session, answer)
                    else:
                        self.uploads_s.append(time.monotonic())


def upload(syncer: Syncer, learner: LearnerChannel) -> list[tuple[float, float]]:
    """One payload after the other; when each ping left meanwhile, and when it was answered."""
    learner.send(Progress(generation=1, step=1, odometer=2))
    while not learner.poll(1.0):
        pass  # now it is known, and may send payloads
    payload = contribution(data := memoryview(bytes(PAYLOAD_BYTES)))
    sent_s: list[float] = []
    pings = []
    began_s = time.monotonic()
    while (now := time.monotonic()) < began_s + MEASURED_S:
        if now > began_s + len(sent_s) * PING_S:
            progress = Progress(generation=1, step=1, odometer=2, ping=len(sent_s))
            assert learner.send(progress)
            sent_s.append(now)
        if learner.can_upload():
            learner.send(payload, data)
        for event in learner.poll(0.005):
            assert isinstance(event, Arrival), event
            pings.append((sent_s[event.message.ping], time.monotonic()))
    return pings


def sent_again(syncer: SyncerChannel, learner: LearnerChannel) -> int:
    """Packets of the connection for small messages, both ways, as the kernel has counted them."""
    far = syncer._sessions[learner.session].connections[CONTROL].fd
    total = 0
    for descriptor in (learner._descriptors[CONTROL], far):
        with connection_of(descriptor) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
        total += struct.unpack_from("=I", info, 100)[0]  # tcpi_total_retrans
    return total


@pytest.mark.parametrize("loss", [0.0, 0.001])
def test_uploads_fill_a_long_link_and_delay_no_small_message(loss: float) -> None:
    shape = Shape(rate_bit_s=RATE_BIT_S, delay_s=ROUND_TRIP_S / 2, loss=loss)
    with watched() as stalls, joined_namespaces(shape) as link, ExitStack() as close:
        link.take_a_core()
        gc.disable()  # beside torch a collection takes as long as a round trip
        close.callback(gc.enable)
        with inside(link.names[1]):
            channel = SyncerChannel(ADDRESSES[1], insecure=True)
        close.callback(channel.close)
        syncer = Syncer(channel)
        pool = close.enter_context(ThreadPoolExecutor(1))
        polling = pool.submit(syncer.run)
        close.callback(setattr, syncer, "stops", True)
        rendezvous = Rendezvous(ADDRESSES[1], channel.port, "")
        with inside(link.names[0]):
            # as on most machines, BBR is not the default: the channel has to ask for it
            Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")
            learner = LearnerChannel(rendezvous, most_bytes=PAYLOAD_BYTES)
        close.callback(learner.close)
        pings = upload(syncer, learner)
        lost = sent_again(channel, learner)
        syncer.stops = True
        polling.result()
    assert len(syncer.uploads_s) > 1, "less than a quarter of the link was used"
    first_s, *later_s = syncer.uploads_s
    filled = 8 * PAYLOAD_BYTES * len(later_s) / (later_s[-1] - first_s) / RATE_BIT_S
    stood = stalls.within(first_s, later_s[-1]) / (later_s[-1] - first_s)
    trips = [(back_s - left_s) / ROUND_TRIP_S for left_s, back_s in pings]
    slow = [(left_s, back_s) for left_s, back_s in pings if back_s - left_s >= SLOW_S]
    ours = [  # a link that stood still leaves a queue for a round trip
        (left_s, back_s)
        for left_s, back_s in slow
        if back_s - left_s - stalls.within(left_s - ROUND_TRIP_S, back_s) >= SLOW_S
    ]
    print(
        f"loss {loss}: {filled:.1%} of the link; a ping {median(trips):.2f} round trips, at most "
        f"{max(trips):.2f}; {lost} of their packets lost; {len(slow)} of {len(trips)} slow, "
        f"{len(slow) - len(ours)} of them by stalls; the machine stood still for {stood:.1%}"
    )
    assert not ours
    assert filled >= 0.9 - (stood if stood > QUIET else 0)
    if slow or filled < 0.9:
        pytest.skip("the limits were missed, by no more than the machine stood still")
