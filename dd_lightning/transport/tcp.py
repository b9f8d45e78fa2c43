"""What Linux tells of a TCP connection whose descriptor is ZeroMQ's, and how fast it may send.

Elsewhere nothing is told, and nothing is held back.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import struct
import sys
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from statistics import median

log = logging.getLogger(__name__)
# struct tcp_info: eight bytes of flags, then 32-bit numbers, and 64-bit ones from `pacing_rate` on
_AT = {"unacked": 24, "heard": 52, "answered": 56, "rtt": 68, "waiting": 144, "least_rtt": 148}
_SENT_AT = 120
_INFO_BYTES = 152
_PACING_RATE = 47  # SO_MAX_PACING_RATE, which Python does not name
NO_LIMIT = 2**64 - 1
BBR = b"bbr"
LONG_S = 0.005  # a round trip that leaves the data centre

QUEUE_SHARE, QUEUE_S = 0.2, 0.005  # a delay above the path's own that is taken for a queue
LOOK_S = 0.05  # at least, between two looks; one round trip where that is longer
DRAIN = 0.97  # of what has come through, where there is a queue
FULL_SHARE = 0.05  # a shorter delay, with which a queue begins
HOLD = 0.99  # of what the path carries: the limit then
HOLDS = 60  # looks after each queue; no more, since so short a delay may be the path's own jitter
PROBE = 0.005  # more at each look that finds none, twice that at the next, and so on
UNUSED = 1.5  # the limit stops growing at so many times the rate that comes through
LEAST_RATE = 10_000  # bytes/s of a connection
FEW_LOOKS, LOOKS = 3, 10  # over which the rate is taken: it grows at first, and wavers with losses
NOT_OURS = 6  # times that a queue stayed though we sent less
LEAVE_S = 10.0  # then the path is shared as TCP shares it, for so long


@dataclass(frozen=True, slots=True)
class TcpInfo:
    """One look at a connection."""

    heard_s: float  # since the other end last sent data, or acknowledged some that is under way
    rtt_s: float
    least_rtt_s: float
    sent: int  # bytes, acknowledged
    received: int  # bytes
    waiting: int  # bytes that the kernel has not sent yet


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
    unacked, heard, answered, rtt, waiting, least = (
        struct.unpack_from("=I", info, at)[0] for at in _AT.values()
    )
    sent, received = struct.unpack_from("=QQ", info, _SENT_AT)
    heard_s = min(heard, answered if unacked else heard) / 1e3
    return TcpInfo(heard_s, rtt / 1e6, least / 1e6, sent, received, waiting)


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
    """Holds connections together just below what their path carries.

    TCP alone sends until a queue stands somewhere on the path, and small messages wait in it for as
    long as the path itself takes. So where there is a queue, we send less than has come through.
    One that stays is somebody else's, and then we hold nothing back for a while.

    Only time in which bytes wait to be sent says what the path carries. Over a pause between two
    uploads the limit stays.
    """

    def __init__(self) -> None:
        self.due_s = 0.0  # the next look
        self.is_busy = False  # at the last look, bytes waited in the kernel
        self._looks: deque[tuple[float, int]] = deque(maxlen=LOOKS + 1)  # when, bytes sent
        self._limit = 0.0  # bytes/s of all together; 0: none
        self._reduced = 0  # times in a row
        self._free = 0  # looks in a row that found no queue
        self._carried = 0.0  # bytes/s that came through at the last queue
        self._holds = 0  # left of `HOLDS`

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
        busy = [info for info in infos if info.waiting]
        self.is_busy, self.due_s = bool(busy), now + max(LOOK_S, least_s)
        if busy:
            self._looks.append((now, sum(info.sent for info in infos)))
        else:
            self._looks.clear()
        if len(self._looks) > FEW_LOOKS:
            self._adjust(median(info.rtt_s for info in busy), least_s)
        if self._reduced > NOT_OURS:
            self._reduced, self._limit, self.due_s = 0, 0.0, now + LEAVE_S
            self._looks.clear()
        if not self._limit:
            return NO_LIMIT
        return max(LEAST_RATE, round(self._limit / len(busy or infos)))

    def _adjust(self, rtt_s: float, least_s: float) -> None:
        came_through = max(self._rate(1 + LOOKS), self._rate(1 + FEW_LOOKS))
        if not self._limit:  # TCP has only just found the rate
            came_through = max(came_through, self._rate(2))
        if rtt_s - least_s > max(QUEUE_SHARE * least_s, QUEUE_S):
            self._reduced, self._free = self._reduced + 1, 0
            self._limit = DRAIN**self._reduced * came_through
            self._carried, self._holds = came_through, HOLDS
            self.due_s += 2 * least_s  # until it shows
            return
        self._reduced = 0
        if self._holds and rtt_s - least_s > max(FULL_SHARE * least_s, QUEUE_S):
            self._holds, self._free = self._holds - 1, 0
            self._limit = min(self._limit * (1 + PROBE), HOLD * max(came_through, self._carried))
            return
        self._free = self._free + 1 if 0 < self._limit < UNUSED * came_through else 0
        self._limit *= 1 + PROBE * self._free

    def _rate(self, looks: int) -> float:
        """Bytes/s that came through between the last so many."""
        since_s, before = self._looks[-min(looks, len(self._looks))]
        now_s, sent = self._looks[-1]
        return (sent - before) / (now_s - since_s)
