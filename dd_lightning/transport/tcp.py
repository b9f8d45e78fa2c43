"""What Linux tells of a TCP connection whose descriptor is ZeroMQ's, and how fast it may send.

Elsewhere nothing is told, and nothing is held back.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import socket
import struct
import sys
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from statistics import median

log = logging.getLogger(__name__)
# Places of 32-bit numbers in struct tcp_info; Linux has all of them since 4.18.
_AT = {"mss": 16, "unacked": 24, "heard": 52, "answered": 56, "rtt": 68, "waiting": 144}
_AT |= {"least_rtt": 148, "delivered": 192}
_RECEIVED_AT = 128  # of 64 bits
_INFO_BYTES = 196
_PACING_RATE = 47  # SO_MAX_PACING_RATE, which Python does not name
NO_LIMIT = 2**64 - 1
BBR = b"bbr"
LONG_S = 0.005  # a round trip that leaves the data centre

LOOK_S = 0.05  # between two looks; shorter round trips are taken as so long
QUEUE = 0.1  # of a round trip: the delay above the path's own that uploads may cause
GAIN = 0.4  # of a queue that is drained in a round trip; more would swing, as it shows so late
SLOWEST = 0.5  # of what the path carries, while a queue drains
FOLLOWS = 0.3  # weight of a new measurement of what the path carries
LEAST_SHARE = 0.9  # of the most that it has carried: less may show only that we have sent less
PROBE, MOST_PROBE = 0.01, 0.25  # more for each round trip that finds room on the path
FIRST_RATE = 6e6  # bytes/s of all connections, before anything is known of the path
RISES = 1.09  # times in a round trip, from there on; much slower, and BBR would end its own search
MISTAKEN = 1.2  # times the rate at which the beginning ended: the queue there was not ours
LEAST_RATE = 10_000  # bytes/s of a connection
NOT_OURS = 16  # round trips for which a queue has stayed though we sent less
MOST_WEIGHT = 3  # a round trip with a queue of 3 · QUEUE counts for 2 of them, and so on up to this
LEAVE_S = 10.0  # then the path is shared as TCP shares it, for so long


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
    unacked: int  # packets under way


def connection_of(fd: int) -> socket.socket:
    """ZeroMQ's connection, under a descriptor of our own, which the caller closes: it stays this
    connection, even if ZeroMQ closes its own meanwhile. Raises OSError."""
    copy = os.dup(fd)
    try:
        return socket.socket(fileno=copy)
    except OSError:  # by now the descriptor is no socket's
        os.close(copy)
        raise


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
    mss, unacked, heard, answered, rtt, waiting, least, delivered = (
        struct.unpack_from("=I", info, at)[0] for at in _AT.values()
    )
    (received,) = struct.unpack_from("=Q", info, _RECEIVED_AT)
    heard_s = min(heard, answered if unacked else heard) / 1e3
    return TcpInfo(heard_s, rtt / 1e6, least / 1e6, delivered, mss, received, waiting, unacked)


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


class Pace:
    """Holds connections together at what their path carries.

    TCP alone sends until a queue stands somewhere on the path, and small messages wait in it for as
    long as the path itself takes. So we begin gently, until a queue shows. While there is one, what
    comes through is what the path carries. We send a little more than that where the queue is
    shorter than `QUEUE`, and less where it is longer. One that stays is somebody else's, or the
    path has changed: then we hold nothing back for a while, and measure anew.

    Over a pause between two uploads the limit stays. Within a data centre there is none.
    """

    def __init__(self) -> None:
        self.due_s = 0.0  # the next look
        self.is_busy = False  # at the last look, bytes waited in the kernel or were under way
        self._before: Sequence[TcpInfo] = ()  # the last look
        self._looks: deque[tuple[float, int]] = deque()  # of a round trip: when, bytes since
        self._carried = 0.0  # bytes/s; 0: not known
        self._first = FIRST_RATE  # the limit meanwhile; endless once the beginning is over
        self._most = 0.0  # that it has been since it was not known
        self._queue = 0.0  # round trips
        self._is_long = False  # longer than `QUEUE`
        self._stood = 0.0  # round trips for which it was so, less those for which it was not
        self._probe = 0.0  # share by which we send more, since there seems to be room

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
        self.is_busy = any(info.waiting or info.unacked for info in infos)
        is_steady = self.is_busy and now < self.due_s + 2 * LOOK_S  # no pause between looks
        self.due_s = now + LOOK_S
        before, self._before = self._before, infos
        heard = [
            (info, (info.delivered - was.delivered) % 2**32 * info.packet_bytes)
            for was, info in zip(before, infos, strict=False)
            if info.delivered != was.delivered
        ]
        trip_s = max(least_s, LOOK_S)
        if heard and is_steady and len(before) == len(infos):
            self._queue = (median(info.rtt_s for info, _ in heard) - least_s) / trip_s
            self._looks.append((now, sum(came for _, came in heard)))
            self._measure(now, trip_s)
        else:  # a pause says nothing of the path
            self._looks.clear()
            self._queue, self._is_long = QUEUE, False
        sending = sum(info.waiting > 0 for info in infos)
        if not self._carried:
            if sending and not self._is_long:
                self._first *= RISES ** (LOOK_S / trip_s)
            return round(min(NO_LIMIT // 2, self._first / (sending or len(infos))))
        aim = QUEUE / 2 if self._is_long else QUEUE  # so that a queue of ours does end
        share = max(SLOWEST, 1 + GAIN * (aim - self._queue)) + self._probe
        return max(LEAST_RATE, round(share * self._carried / (sending or len(infos))))

    def _measure(self, now: float, trip_s: float) -> None:
        """What the path carries, by what has come through."""
        while len(self._looks) > 2 and self._looks[1][0] <= now - trip_s:
            self._looks.popleft()
        was_long, self._is_long = self._is_long, self._queue > QUEUE
        weight = min(max(1, self._queue / QUEUE - 1), MOST_WEIGHT) if self._is_long else -1
        self._stood = max(0.0, self._stood + weight * LOOK_S / trip_s)
        if self._stood >= NOT_OURS or self._carried > MISTAKEN * self._first:
            self._carried = self._most = self._stood = 0.0
            self._first, self._is_long, self.due_s = math.inf, False, now + LEAVE_S
            self._looks.clear()
        elif not self._is_long:
            if self._looks[0][0] <= now - trip_s:
                self._seek(self._rate(len(self._looks) - 1), trip_s)
        elif not was_long:
            self._probe = 0.0
        else:
            self._most = max(self._most, self._carried)
            rate = max(self._rate(1), LEAST_SHARE * self._most)
            self._carried += (FOLLOWS if self._carried else 1) * (rate - self._carried)

    def _seek(self, rate: float, trip_s: float) -> None:
        """The queue is short, and `rate` has come through in the last round trip."""
        is_empty = self._queue < QUEUE / 4
        if self._carried:
            has_room = (is_empty and rate > LEAST_SHARE * self._carried) or rate > self._carried
            self._probe = min(self._probe + PROBE * LOOK_S / trip_s, MOST_PROBE) * has_room
            self._carried = max(self._carried, rate)
        elif not is_empty and rate > 2 / 3 * self._first:  # else the bursts of TCP's own beginning
            self._carried = rate

    def _rate(self, looks: int) -> float:
        """Bytes/s that came through in the time of the last so many."""
        (since_s, _), *last = list(self._looks)[-looks - 1 :]
        return sum(came for _, came in last) / (last[-1][0] - since_s)
