"""Encrypted uploads through the syncer's one port, beside those to the channel's own port.

    python scripts/benchmarks/bench_ports.py [--turns 9]

Both ends are threads of this process, on loopback.
The CPU limits the rate, which is the relay's worst case.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dd_lightning.protocol.header_bytes import checksum
from dd_lightning.protocol.messages import Progress, StateChunk, StatePayload
from dd_lightning.transport.addresses import parse_address
from dd_lightning.transport.frames import Arrival
from dd_lightning.transport.keys import load_dial_keys, load_syncer_keys, new_keys
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import Rendezvous, StoreServer, rendezvous_values
from dd_lightning.transport.syncer_channel import SyncerChannel

HOST = "127.0.0.1"
PAYLOAD_BYTES = 64 << 20
PAYLOADS = 4
WAIT_S = 120.0


class Receiver:
    """The syncer's end, which counts what arrives."""

    def __init__(self, channel: SyncerChannel) -> None:
        self.channel = channel
        self.arrived = 0
        self.stop = threading.Event()

    def run(self) -> None:
        while not self.stop.is_set():
            for event in self.channel.poll(0.05):
                if isinstance(event, Arrival):
                    self.channel.trust(event.session, PAYLOADS * PAYLOAD_BYTES)
                    self.arrived += 1


def upload(learner: LearnerChannel, receiver: Receiver, data: bytes) -> tuple[float, float]:
    """Seconds, and CPU seconds of both ends, for `PAYLOADS` payloads."""
    payload = StatePayload(parts=(), num_bytes=len(data), digest=checksum(data))
    chunk = StateChunk(generation=1, transfer=1, chunk=0, last=True, step=1, payload=payload)
    receiver.arrived = sent = 0
    began_s = time.monotonic()
    cpu_s = time.process_time()
    learner.send(Progress(generation=1, step=1, odometer=1))
    while receiver.arrived <= PAYLOADS:
        may_send = receiver.arrived and sent < PAYLOADS and learner.can_upload()
        if may_send and learner.send(chunk, data):
            sent += 1
        if (events := learner.poll(0.005)) or time.monotonic() > began_s + WAIT_S:
            raise SystemExit(f"the upload has not ended: {events}")
    return time.monotonic() - began_s, time.process_time() - cpu_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=9)
    options = parser.parse_args()
    data = os.urandom(PAYLOAD_BYTES)
    with contextlib.ExitStack() as close:
        folder = Path(close.enter_context(tempfile.TemporaryDirectory()))
        new_keys(folder, ["0"], "me")
        keys = load_dial_keys(folder / "learner-0.key")
        channel = SyncerChannel(HOST, keys=load_syncer_keys(folder / "syncer.key", folder))
        close.callback(channel.close)
        values = rendezvous_values("bench", channel.port)
        store = StoreServer(f"tcp://{HOST}:0", values, origins=channel.origins)
        close.callback(store.close)
        receiver = Receiver(channel)
        close.enter_context(ThreadPoolExecutor(1)).submit(receiver.run)
        close.callback(receiver.stop.set)
        ports = [channel.port, parse_address(store.address).port]
        taken: dict[int, list[tuple[float, float]]] = {port: [] for port in ports}
        for turn in range(options.turns):
            order = ports if turn % 2 == 0 else ports[::-1]  # so that drift favours neither
            for port in order:
                learner = LearnerChannel(Rendezvous(HOST, port), most_bytes=len(data), keys=keys)
                with contextlib.closing(learner):
                    taken[port].append(upload(learner, receiver, data))
    direct, relayed = taken.values()
    for index, name in enumerate(("a second", "a CPU second")):
        ratios = [plain[index] / relay[index] for plain, relay in zip(direct, relayed, strict=True)]
        mbit = 8e-6 * PAYLOADS * len(data) / statistics.median(figures[index] for figures in direct)
        print(
            f"direct: {mbit:,.0f} Mbit {name}; one port: {statistics.median(ratios):.2f} of that "
            f"({min(ratios):.2f} to {max(ratios):.2f})"
        )


if __name__ == "__main__":
    main()
