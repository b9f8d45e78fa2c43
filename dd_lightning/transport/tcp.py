"""What Linux tells of a TCP connection whose descriptor is ZeroMQ's, and how fast it may send.

Elsewhere nothing is told, and nothing is held back.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import random
import socket
import struct
import sys
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median

log = logging.getLogger(__name__)
# Places of 32-bit numbers in struct tcp_info; Linux has all of them since 4.18.
_AT = {
    "mss": 16,
    "unacked": 24,
    "sacked": 28,
    "heard": 52,
    "answered": 56,
    "rtt": 68,
    "waiting": 144,
}
_AT |= {"least_rtt": 148, "delivered": 192}
_RECEIVED_AT = 128  # of 64 bits
_INFO_BYTES = 196
_PACING_RATE = 47  # SO_MAX_PACING_RATE, which Python does not name
NO_LIMIT = 2**64 - 1
BBR = b"bbr"
LONG_S = 0.005  # a round trip that leaves the data centre

LOOK_S = 0.05  # between two looks
SHORTEST_TRIP_S = 2 * LOOK_S  # shorter round trips are taken as so long
QUEUE = 0.08  # of a round trip: the delay above the path's own that uploads may cause
# Rates are in bytes/s, of all connections together.
FIRST_RATE = 6e6  # before anything is known of the path
LEAST_RATE = 8e4  # the kernel keeps to the pause after a packet, even if the limit rises meanwhile
RISES = 0.1  # share of the rate, in a round trip; much less, and BBR would end its own search
HEADROOM = 0.08  # with an empty queue, the rate may be this share above what has come through
FALLS = 0.3  # share of its excess by which the rate falls in a round trip
SLOWEST, FASTEST = 0.25, 1.1  # times the rate, while too much or too little is under way
CHECK_EVERY = 32  # round trips, on average
CHECK_TRIPS, CHECK_SHARE = 2, 0.9  # a check lasts so long, at this share of what came through
FALLEN = 0.8  # a rate below this share of its highest since the last check calls for the next
SOONER = 5  # then each round trip of waiting for that check counts as so many


@dataclass(frozen=True, slots=True)
class TcpInfo:
    """One look at a connection."""

    heard_s: float  # since the other end last sent data, or acknowledged some that is under way
    rtt_s: float
    least_rtt_s: float
    delivered: int  # packets that have arrived, also behind a lost one; modulo 2³²
    packet_bytes: int
    received: int  # bytes
    waiting: int  # bytes that the kernel has not sent yet
    under_way: int  # bytes that it has sent, and that are not known to have arrived


def connection_of(fd: int) -> socket.socket:
    """ZeroMQ's connection, under a descriptor of our own, which the caller closes: it stays this
    connection, even if ZeroMQ closes its own meanwhile. Raises OSError."""
    copy = os.dup(fd)
    try:
        found = socket.socket(fileno=copy)
    except OSError:  # by now the descriptor is no socket's
        os.close(copy)
        raise
    if found.family not in (socket.AF_INET, socket.AF_INET6):
        found.close()
        raise OSError(f"descriptor {fd} is no TCP connection any more")
    return found


def tcp_info(fd: int) -> TcpInfo | None:
    """None: this system does not tell, or `fd` is no TCP connection any more.

    A message may take minutes on a slow link; its bytes prove the path alive long before it is
    there. Acknowledgements count only while data is under way: an upload may fill the link for so
    long that answers come late. A proxy's own stop soon in an outage, as it takes no more.
    """
    if not sys.platform.startswith("linux"):
        return None
    try:
        with connection_of(fd) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError:
        return None  # the descriptor is somebody else's by now
    if len(info) < _INFO_BYTES:
        return None
    mss, unacked, sacked, heard, answered, rtt, waiting, least, delivered = (
        struct.unpack_from("=I", info, at)[0] for at in _AT.values()
    )
    (received,) = struct.unpack_from("=Q", info, _RECEIVED_AT)
    heard_s = min(heard, answered if unacked else heard) / 1e3
    under_way = (unacked - sacked) * mss
    return TcpInfo(heard_s, rtt / 1e6, least / 1e6, delivered, mss, received, waiting, under_way)


def prefer_bbr(fd: int) -> None:
    """Let a connection over a long path send by BBR, or warn that the kernel does not allow it.

    Most systems take each lost packet for a full link, and so use a fraction of a long one.
    """
    if (info := tcp_info(fd)) is None or info.least_rtt_s < LONG_S:
        return
    with contextlib.suppress(OSError), connection_of(fd) as connection:  # it may have closed
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, BBR)
        except (FileNotFoundError, PermissionError):
            _warn_without_bbr()


@functools.cache  # once
def _warn_without_bbr() -> None:
    log.warning(
        "This machine does not allow TCP's BBR, so a long link that loses packets will be slow: "
        "run `modprobe tcp_bbr` there as root."
    )


@dataclass(slots=True)
class Check:
    """A short time in which we send too little to make a queue. What delay is left is not ours."""

    rate: float  # meanwhile
    began_s: float
    trip_s: float  # the shortest round trip seen meanwhile, queue included
    queues: list[float] = field(default_factory=list)  # that it has found, in round trips

    @property
    def ends_s(self) -> float:
        """When we send as before again."""
        return self.began_s + CHECK_TRIPS * self.trip_s


class Pace:
    """Holds connections together at what their path carries. Off unless `DD_PACE=true`: it keeps
    the path's queue short, and costs up to a fifth of a lossy link.

    TCP alone sends until a queue stands somewhere on the path, and small messages wait in it for as
    long as the path itself takes. So we keep only as many bytes under way as the path holds at our
    rate, and `QUEUE` more. The rate falls while the queue is longer than that. While it is shorter
    the rate rises, but never far above what has come through.

    A delay need not be ours: paths and machines waver, and others send too. So a `Check` measures
    it now and then, and we allow for what it finds. If it finds a queue all the time, the path is
    shared: until the next check we hold nothing back, and get the share that TCP gets.

    Over a pause between two uploads the rate stays. Within a data centre there is no limit.
    """

    def __init__(self, seed: int | None = None) -> None:
        self.due_s = 0.0  # the next look
        self.is_busy = False  # at the last look, bytes waited in the kernel or were under way
        self._before: Sequence[TcpInfo] = ()  # the last look
        self._looks: deque[tuple[float, int, float]] = deque()  # when, bytes arrived since, queue
        self._rate = self._highest = FIRST_RATE  # the highest since the last check
        self._queue = self._aim = QUEUE  # round trips: as last seen, and as it should be
        self._check: Check | None = None
        self._trips_to_check: float = CHECK_EVERY
        # Learners on one path must not check at the same time, or none sees the others' queue.
        self._random = random.Random(seed)
        self._others = deque([0.0] * 3, maxlen=3)  # the mean queues that the last checks found
        self._is_shared = False

    def look(self, now: float, descriptors: Collection[int]) -> None:
        """To be called often from the beginning of an upload, until it `is_busy` no more."""
        if now >= self.due_s:
            infos = [info for fd in descriptors if (info := tcp_info(fd)) is not None]
            if infos:
                each = struct.pack("=Q", self.limit(now, infos))
                for fd in descriptors:
                    # one may have closed meanwhile, or the kernel cannot
                    with contextlib.suppress(OSError), connection_of(fd) as connection:
                        connection.setsockopt(socket.SOL_SOCKET, _PACING_RATE, each)

    def limit(self, now: float, infos: Sequence[TcpInfo]) -> int:
        """What each may send now, bytes/s."""
        least_s = min(info.least_rtt_s for info in infos)
        if least_s < LONG_S:
            self.is_busy, self.due_s = False, math.inf
            return NO_LIMIT
        self.is_busy = any(info.waiting or info.under_way for info in infos)
        self.due_s = now + LOOK_S
        trip_s = max(least_s, SHORTEST_TRIP_S)
        self._learn(now, infos, least_s, trip_s)
        if self._check is not None and now < self._check.ends_s:
            rate = leaving = self._check.rate
            allowed = rate * least_s
        elif self._is_shared:
            return NO_LIMIT
        else:
            rate = self._rate
            leaving = rate * min(1, (1 + self._aim) / (1 + self._queue))
            allowed = rate * (least_s + self._aim * trip_s)
        # Replace what is leaving the path, and reach `allowed` in half a round trip. What is under
        # way is known at once, whereas a queue is heard of a round trip late.
        total = leaving + (allowed - sum(info.under_way for info in infos)) / (trip_s / 2)
        total = max(min(total, FASTEST * rate), SLOWEST * rate, LEAST_RATE)
        return round(total / (sum(info.waiting > 0 for info in infos) or len(infos)))

    def _learn(self, now: float, infos: Sequence[TcpInfo], least_s: float, trip_s: float) -> None:
        """From the packets that have arrived since the last look."""
        before, self._before = self._before, infos
        heard = [
            (info.rtt_s, (info.delivered - was.delivered) % 2**32 * info.packet_bytes)
            for was, info in zip(before, infos, strict=False)
            if info.delivered != was.delivered
        ]
        if not heard or len(before) != len(infos):  # a pause says nothing of the path
            self._looks.clear()
            return
        rtt_s, step = median(rtt_s for rtt_s, _ in heard), LOOK_S / trip_s
        self._queue = (rtt_s - least_s) / trip_s
        self._looks.append((now, sum(arrived for _, arrived in heard), self._queue))
        carried, queue = self._last_trip(trip_s)
        has_fallen = self._rate < FALLEN * self._highest
        # Behind a long queue of others a check takes long, so it is rarer there.
        self._trips_to_check -= step * (SOONER if has_fallen else 1 / (1 + self._aim))
        if self._check is not None:
            self._go_on_checking(self._check, now, rtt_s, trip_s)
        elif carried and self._trips_to_check < 0:
            self._check = Check(CHECK_SHARE * carried, now, max(rtt_s, trip_s))
            if has_fallen or self._is_shared:
                self._rate = max(LEAST_RATE, carried, self._rate / 2)
        elif self._queue < self._aim or self._is_shared:
            most = self._most(carried, max(queue, self._queue))
            self._rate = min(max(self._rate, most), self._rate * (1 + RISES * step))
            self._highest = max(self._highest, self._rate)
        else:
            excess = (self._queue - self._aim) / (1 + self._queue)
            self._rate = max(LEAST_RATE, self._rate * (1 - FALLS * excess * step))

    def _last_trip(self, trip_s: float) -> tuple[float, float]:
        """The rate that came through in it, and the queue meanwhile; (0, 0) if it had a pause."""
        now = self._looks[-1][0]
        while len(self._looks) > 2 and self._looks[1][0] <= now - (1 + self._aim) * trip_s:
            self._looks.popleft()
        (since_s, *_), *last = self._looks
        if now - since_s < trip_s:
            return 0.0, 0.0
        _, arrived, queues = zip(*last, strict=True)
        return sum(arrived) / (now - since_s), median(queues)

    def _most(self, carried: float, queue: float) -> float:
        """To where the rate may rise."""
        if carried:
            return carried * (1 + HEADROOM * min((self._aim - queue) / QUEUE, 1))
        # A short upload, or a rate so low that some looks hear nothing: only one look to go by.
        if queue > self._aim - 0.75 * QUEUE:
            return 0.0
        return max(FIRST_RATE, (1 + HEADROOM) * self._looks[-1][1] / LOOK_S)

    def _go_on_checking(self, check: Check, now: float, rtt_s: float, trip_s: float) -> None:
        """Note the queue that was just heard of; at the end, allow for what the check has found."""
        check.trip_s = min(check.trip_s, max(rtt_s, trip_s))
        sent_s = now - rtt_s
        if sent_s > check.began_s + check.trip_s / 2:  # by then our own queue was gone
            check.queues.append(self._queue)
        if sent_s + LOOK_S <= check.ends_s:
            return
        self._is_shared, others = min(check.queues) > QUEUE, fmean(check.queues)
        if not self._is_shared:  # one check may miss a delay that comes and goes
            self._others.append(others)
            others = max(others, median(self._others))
        # A delay that wavers is often above its mean, and some queue of our own must fit on top.
        aim = max(QUEUE, 1.5 * others + QUEUE / 2)
        if aim > self._aim + QUEUE / 4:  # clearly more: we had slowed down for a delay of others
            self._rate = self._highest
        self._aim, self._check, self._highest = aim, None, self._rate
        self._trips_to_check = CHECK_EVERY * self._random.uniform(0.5, 1.5)
