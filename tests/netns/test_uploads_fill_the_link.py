"""Uploads over the kernel's TCP: they fill a long link, and small messages stay quick."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

import pytest

from dd_lightning.protocol import Pong, Progress
from dd_lightning.transport import Arrival, LearnerChannel, Rendezvous, SyncerChannel
from tests.netns.namespaces import ADDRESSES, Shape, inside, joined_namespaces, unavailable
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
STARTS_S, MEASURED_S = 6.0, 12.0  # TCP finds the link's rate first


class Syncer:
    """Takes what comes and answers pings; in a thread of its own."""

    def __init__(self, channel: SyncerChannel) -> None:
        self.channel = channel
        self.stops = False

    def run(self) -> None:
        while not self.stops:
            for event in self.channel.poll(0.01):
                if isinstance(event, Arrival):
                    self.channel.trust(event.session, PAYLOAD_BYTES)
                    if isinstance(event.message, Progress):
                        answer = Pong(generation=1, ping=event.message.ping)
                        self.channel.send(event.session, answer)


def upload(syncer: Syncer, learner: LearnerChannel) -> tuple[float, list[float]]:
    """The share of the link that uploads filled, and what pings took meanwhile."""
    learner.send(Progress(generation=1, step=1, odometer=2))
    while not learner.poll(1.0):
        pass  # now it is known, and may send payloads
    payload = contribution(data := memoryview(bytes(PAYLOAD_BYTES)))
    sent_s: list[float] = []
    took_s: list[float] = []
    began_s = time.monotonic()
    filled_from: tuple[float, int] | None = None
    while (now := time.monotonic()) < began_s + STARTS_S + MEASURED_S:
        if now > began_s + len(sent_s) * PING_S:
            progress = Progress(generation=1, step=1, odometer=2, ping=len(sent_s))
            assert learner.send(progress)
            sent_s.append(now)
        if learner.can_upload():
            learner.send(payload, data)
        for event in learner.poll(0.005):
            assert isinstance(event, Arrival), event
            if filled_from is not None:
                took_s.append(time.monotonic() - sent_s[event.message.ping])
        if filled_from is None and now > began_s + STARTS_S:
            filled_from = now, syncer.channel.wire_bytes(learner.session)[0]
    up = syncer.channel.wire_bytes(learner.session)[0] - filled_from[1]
    return 8 * up / (time.monotonic() - filled_from[0]) / RATE_BIT_S, took_s


@pytest.mark.parametrize("loss", [0.0, 0.001])
def test_uploads_fill_a_long_link_and_delay_no_small_message(loss: float) -> None:
    shape = Shape(rate_bit_s=RATE_BIT_S, delay_s=ROUND_TRIP_S / 2, loss=loss)
    with joined_namespaces(shape) as link, ExitStack() as close:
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
        filled, took_s = upload(syncer, learner)
        late_s = link.lateness()
        syncer.stops = True
        polling.result()
    trips = median(took_s) / ROUND_TRIP_S
    most = quantiles(took_s, n=10)[-1] / ROUND_TRIP_S  # a ping that is lost is sent again
    print(
        f"loss {loss}: {filled:.1%} of the link; a ping {trips:.2f} round trips, nine of ten "
        f"{most:.2f}, at most {max(took_s) / ROUND_TRIP_S:.2f}; "
        f"the forwarder {1e3 * late_s:.1f} ms late"
    )
    assert filled >= 0.9
    assert most < 1.3
