"""How long bytes take on a link of a profile.

A `LinkPath` is one direction of one TCP connection, or of all that share a large payload: `send`
returns when a chunk arrives that is handed over now. Nothing here has a clock, so the proxy passes
real time and the simulator virtual time. Not a packet simulator: a path is a sliding TCP window,
then a pipe that all connections of a region share, then a delay.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import ceil, log, log1p, sqrt
from random import Random
from typing import Any, Literal

from msgspec.structs import replace

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.network import (
    INITIAL_WINDOW_BYTES,
    MIB,
    SEGMENT_BYTES,
    Link,
    Outage,
    WanProfile,
)

Direction = Literal["up", "down"]
BITS_PER_BYTE = 8 * 1500 / SEGMENT_BYTES  # on the wire, per byte of payload: headers included
LOSS_BASED = ("reno", "cubic")
MATHIS_C = sqrt(3 / 2)  # Mathis et al. 1997
CUBIC_C = 1.054  # of its mean window on a long path, where it outgrows Reno (RFC 8312, 5.1)
RTO_MIN_S = 0.2  # Linux: a retransmission timeout is the round trip and at least this
OUTAGE_RTO_S = 0.3  # first timeout seen in an outage; each further one waits twice as long
SYN_RTO_S = 1.0  # the same for a new connection, which is tried again after 1, 3, 7, … s
MOST_RESENDS = 8  # of one packet; more are too rare to count in a mean
MAX_CUTS = 1000  # outages that one chunk may run into before the profile is called unusable
IN_STEP_CUTS = 8  # after so many, timeouts that keep step with the outages are broken up
NEVER = float("-inf")
PIECE_BYTES = MIB  # into which the transport cuts a payload; this module loads no sockets

# What a network that shapes nothing becomes where its links shall fail on command.
UNSHAPED = Link(rtt_ms=0.0, up_mbit_s=1000.0, down_mbit_s=1000.0, tcp="none", slow_start=False)


def unshaped(profile: WanProfile) -> WanProfile:
    """A profile without links, given one as fast as loopback: its faults can then be ordered."""
    (region,) = profile.regions  # its own check allows no others
    return replace(profile, links={(region, region): UNSHAPED}, bandwidth_scale=1.0)


# --- Rates ----------------------------------------------------------------------------------------


def rate_bit_s(link: Link, direction: Direction) -> float:
    """Line rate of one direction."""
    return 1e6 * (link.up_mbit_s if direction == "up" else link.down_mbit_s)


def spread(link: Link, num_bytes: float, most_connections: int | None) -> Link:
    """Return the link with the connections over which the transport sends such a payload.

    On a scaled link the payload stands for a larger one, and gets the connections of that.
    """
    pieces = ceil(num_bytes / link.scale / PIECE_BYTES)
    return replace(link, connections=max(1, min(pieces, most_connections or 1)))


def window_bytes(link: Link) -> float:
    """Return what all connections together may have under way.

    BBR does not slow down for a lost packet. But until that has been sent again, all that follows
    stays in the sender's buffer, which so takes two round trips to empty.
    """
    window = link.window_mib * MIB
    if link.tcp != "bbr" or link.connections == 1:
        return window
    packets = window / link.scale / link.connections / SEGMENT_BYTES
    has_loss = 1 - (1 - link.loss) ** packets
    return window / (1 + has_loss)


def _rate_under_loss_bit_s(link: Link, direction: Direction) -> float:
    """What loss leaves of the line rate.

    Loss-based control reaches MSS / RTT * sqrt(3/2) / sqrt(loss) (Mathis et al. 1997, good below
    2 % loss) on each connection. That follows `bandwidth_scale`, as the line rate does.
    """
    rate = rate_bit_s(link, direction)
    rtt_s = link.rtt_ms / 1e3
    if link.tcp in LOSS_BASED and link.loss and rtt_s:
        cap = BITS_PER_BYTE * SEGMENT_BYTES / rtt_s * MATHIS_C / sqrt(link.loss)
        if link.tcp == "cubic" and link.connections > 1:  # one connection stays as it was stored
            packets = CUBIC_C * (rtt_s / link.loss) ** 0.75
            cap = max(cap, BITS_PER_BYTE * SEGMENT_BYTES / rtt_s * packets)
        rate = min(rate, cap * link.scale * link.connections)
    return rate


def flow_rate_bit_s(link: Link, direction: Direction) -> float:
    """What the link's warm connections get at most: line rate, loss and TCP window."""
    rate = _rate_under_loss_bit_s(link, direction)
    rtt_s = link.rtt_ms / 1e3
    if link.tcp == "none" or not rtt_s:
        return rate
    return min(rate, BITS_PER_BYTE * window_bytes(link) / rtt_s)


def transfer_s(link: Link, num_bytes: int, direction: Direction = "up") -> float:
    """Seconds that `num_bytes` need on a warm, undisturbed connection, without the round trip."""
    return num_bytes * BITS_PER_BYTE / flow_rate_bit_s(link, direction)


def mean_recovery_s(link: Link, num_bytes: float, direction: Direction) -> float:
    """Return the mean time by which lost packets delay the end of a transfer.

    This is the mean of what `LinkPath` draws for the packets of one round trip.
    """
    rtt_s = link.rtt_ms / 1e3
    flight = flow_rate_bit_s(link, direction) / BITS_PER_BYTE * rtt_s
    packets = ceil(min(num_bytes, flight) / SEGMENT_BYTES)
    waits_s = [rtt_s, *((rtt_s + RTO_MIN_S) * 2**again for again in range(MOST_RESENDS))]
    return sum(
        wait_s * (1 - (1 - link.loss**times) ** packets)
        for times, wait_s in enumerate(waits_s, start=1)
    )


class Serializer:
    """A pipe that sends chunk after chunk; all connections of a region share one per direction."""

    def __init__(self, bit_s: float) -> None:
        self.bit_s = bit_s
        self.free_at = 0.0

    def reserve(self, now: float, num_bytes: int) -> float:
        """Queue `num_bytes` that are there since `now`; returns when the last bit has left."""
        self.free_at = max(now, self.free_at) + num_bytes * BITS_PER_BYTE / self.bit_s
        return self.free_at


# --- Faults that are ordered while the network runs -----------------------------------------------


COMMANDS: Mapping[str, tuple[str, ...]] = {
    "cut": ("seconds", "times", "every_s"),
    "throttle": ("seconds", "share"),
    "delay": ("seconds", "rtt_ms"),
    "corrupt": ("seconds", "flips"),
}


class PathFaults:
    """Faults of all connections of one learner: cut, throttled, delayed or corrupted.

    Every fault has a duration, so a path heals by itself whatever becomes of who ordered it. A cut
    holds bytes back, as an outage of the profile does; nothing is lost.

    Args:
        link: of the learner, for the rates that are throttled.
        start: when the outages' clocks begin, on the clock of every `now` below.
    """

    def __init__(self, link: Link, region: str, start: float, rng: Random) -> None:
        self.cuts: list[Outage] = []
        self._link, self._region, self._start, self._rng = link, region, start, rng
        self._throttles: dict[Direction, Serializer] = {}
        self._throttled_until = self._corrupt_until = NEVER
        self._delayed_until = NEVER
        self._delay_s = 0.0  # in each direction
        self._flips_left: int | None = None  # None: no limit

    def apply(self, command: Mapping[str, Any], now: float) -> None:
        """Begin a fault: `{"do": "cut", "learner": "1", "seconds": 3}` (see `COMMANDS`).

        Raises:
            ValueError: there is no such command, or a value is out of range.
        """
        do = command.get("do")
        unknown = set(command) - {"do", "learner", *COMMANDS.get(str(do), ())}
        if do not in COMMANDS or unknown or not command.get("seconds", 0) > 0:
            raise SettingError(f"{dict(command)} is no command; they are {dict(COMMANDS)}")
        seconds = float(command["seconds"])
        if do == "cut":
            begin, every_s = now - self._start, command.get("every_s") or seconds
            self.cuts = [cut for cut in self.cuts if cut.start_s + cut.seconds > begin]
            self.cuts += [
                Outage(begin + n * every_s, seconds, region=self._region)
                for n in range(command.get("times", 1))
            ]
        elif do == "throttle":
            share = command["share"]
            if not 0 < share < 1:
                raise SettingError(f"share is {share!r}; allowed: above 0 and below 1")
            self._throttled_until = now + seconds
            for direction in ("up", "down"):
                self._throttles[direction] = Serializer(share * rate_bit_s(self._link, direction))
        elif do == "delay":
            self._delayed_until = now + seconds
            self._delay_s = command["rtt_ms"] / 2e3
        else:
            self._corrupt_until = now + seconds
            self._flips_left = command.get("flips")

    def free_at(self, direction: Direction) -> float:
        """When a throttled path takes more; it may be past."""
        throttle = self._throttles.get(direction)
        return min(throttle.free_at, self._throttled_until) if throttle else NEVER

    def reserve(self, direction: Direction, since: float, num_bytes: int) -> float:
        """When the last of `num_bytes`, there since `since`, has left a throttled path.

        What is still queued when the throttling ends leaves at once.
        """
        if since >= self._throttled_until:
            return NEVER
        return min(self._throttles[direction].reserve(since, num_bytes), self._throttled_until)

    def delay_s(self, now: float) -> float:
        """How much later bytes arrive that leave now."""
        return self._delay_s if now < self._delayed_until else 0.0

    def is_corrupt(self, now: float) -> bool:
        """Whether `alter` changes what comes now."""
        return now < self._corrupt_until and self._flips_left != 0

    def alter(self, data: bytes, now: float) -> bytes:
        """The bytes as they come through: with one of them wrong while the path is corrupt."""
        if not data or not self.is_corrupt(now):
            return data
        if self._flips_left is not None:
            self._flips_left -= 1
        changed = bytearray(data)
        changed[self._rng.randrange(len(changed))] ^= self._rng.randrange(1, 256)
        return bytes(changed)


# --- Connections ----------------------------------------------------------------------------------


class _Window:
    """The sliding TCP window of one connection: when may bytes leave?

    The window begins with ten packets and doubles in each round trip in which it was used, until it
    holds all that the pipe does. It opens with the acknowledgements, a round trip after the bytes
    left.
    """

    def __init__(self, link: Link, bit_s: float) -> None:
        self._rtt_s = link.rtt_ms / 1e3
        self._byte_s = BITS_PER_BYTE / bit_s
        limit = window_bytes(link) if link.tcp != "none" else float("inf")
        # 1.1: a window that holds the whole pipe must not hold bytes back because of how coarse
        # the pieces in `send` are
        pipe = 1.1 * bit_s / BITS_PER_BYTE * self._rtt_s
        self._limited = limit < pipe
        self._full = min(limit, pipe)
        self._ramps = link.slow_start and link.tcp != "none"
        self._first = min(INITIAL_WINDOW_BYTES * link.connections, self._full)
        self._size = self._first if self._ramps else self._full
        # bbr keeps its estimate over an idle time (measured: no second ramp)
        forgets = self._ramps and link.tcp in LOSS_BASED
        self._idle_s = self._rtt_s + RTO_MIN_S if forgets else float("inf")
        self._acks: deque[tuple[float, int]] = deque()
        self._in_flight = self._peak = 0
        self.free_at = 0.0

    def resume(self, at: float) -> None:
        """Go on at `at` after a timeout: nothing is in flight, and the window is small again."""
        self._acks.clear()
        self._in_flight = self._peak = 0
        if self._ramps:
            self._size = self._first
        self.free_at = at

    def send(self, now: float, num_bytes: int) -> float:
        """When the last of `num_bytes`, there since `now`, has left."""
        leave = max(now, self.free_at)
        if now - self.free_at > self._idle_s:
            self.resume(now)
        left = num_bytes
        while left:
            if self._size >= self._full and not self._limited:  # it holds nothing back any more
                leave += left * self._byte_s
                break
            piece = min(left, max(2 * SEGMENT_BYTES, int(self._size / 16)))
            leave = self._opens(leave, piece) + piece * self._byte_s
            self._acks.append((leave + self._rtt_s, piece))
            self._in_flight += piece
            self._peak = max(self._peak, self._in_flight)
            left -= piece
        self.free_at = leave
        return leave

    def _opens(self, now: float, piece: int) -> float:
        """When `piece` fits; a piece larger than the window goes when the window is empty."""
        while self._acks and (self._acks[0][0] <= now or self._in_flight + piece > self._size):
            acked_at, num_bytes = self._acks.popleft()
            now = max(now, acked_at)
            if 2 * self._peak >= self._size:  # a flow with little to send does not widen it
                self._size = min(self._size + num_bytes, self._full)
            self._in_flight -= num_bytes
            if not self._in_flight:
                self._peak = 0
        return now


class LinkPath:
    """One direction of one connection; made by `LinkModel.path`.

    Args:
        syncer_line: the pipe that the connections of all regions share, if it has a limit.
        overtakes: its bytes do not queue behind those of other connections.
        most_connections: over which `expect` may spread the path.
    """

    def __init__(
        self,
        link: Link,
        direction: Direction,
        serializer: Serializer,
        rng: Random,
        outages: tuple[Outage, ...] = (),
        start: float = 0.0,
        faults: PathFaults | None = None,
        syncer_line: Serializer | None = None,
        overtakes: bool = False,
        most_connections: int | None = None,
    ) -> None:
        self._most_connections = most_connections
        self._syncer_line, self._overtakes = syncer_line, overtakes
        self._left_line = NEVER  # when its last chunk has passed the syncer's line
        self._link, self._direction, self._serializer = link, direction, serializer
        self._rng, self._outages, self._start, self._faults = rng, outages, start, faults
        self._rate = _rate_under_loss_bit_s(link, direction)
        self._window = _Window(link, self._rate)
        self._one_way_s = link.rtt_ms / 2e3
        self._last = NEVER  # arrival

    def expect(self, num_bytes: int) -> None:
        """Open the further connections that a payload of this size takes. They stay open."""
        link = self._link
        is_larger = num_bytes > link.connections * PIECE_BYTES * link.scale
        if is_larger and link.connections < (self._most_connections or 1):
            self.widen(spread(link, num_bytes, self._most_connections).connections)

    def widen(self, connections: int, window_share: float = 1.0) -> None:
        """Go on over so many new connections, with this share of the window that the path had."""
        window_mib = window_share * self._link.window_mib
        self._link = replace(self._link, connections=connections, window_mib=window_mib)
        self._rate = _rate_under_loss_bit_s(self._link, self._direction)
        free_at = self._window.free_at
        self._window = _Window(self._link, self._rate)
        self._window.free_at = free_at

    @property
    def ready_at(self) -> float:
        """When the connection's own limits let it take more; the pipe may be busy longer."""
        free_at = max(self._window.free_at, self._left_line)
        if self._overtakes:
            return free_at
        return max(free_at, self._faults.free_at(self._direction)) if self._faults else free_at

    def send(self, now: float, num_bytes: int, first_timeout_s: float = OUTAGE_RTO_S) -> float:
        """When the last of `num_bytes` arrives, which are there since `now`; 0 bytes are a close.

        Call it in the order of time: a chunk of tomorrow would keep the shared pipe until then.
        Chunks arrive in order, and never in an outage.
        """
        begin = max(now, self._window.free_at)
        left = self._window.send(now, num_bytes)
        if not self._overtakes:
            left = max(left, self._pass_shared_pipes(now, begin, num_bytes))
        jitter_ms = self._link.jitter_ms
        jitter_s = abs(self._rng.gauss(0.0, jitter_ms)) / 1e3 if jitter_ms else 0.0
        arrival = left + self._one_way_s + jitter_s + self._recovery_s(num_bytes)
        if self._faults is not None:
            arrival += self._faults.delay_s(left)
        arrival = self._after_outages(begin, left, max(arrival, self._last), first_timeout_s)
        self._last = arrival
        return arrival

    def _pass_shared_pipes(self, now: float, begin: float, num_bytes: int) -> float:
        """Queue a chunk in every pipe that it shares, and return when it has left the last one."""
        if self._syncer_line is not None and num_bytes:
            since = max(begin, self._serializer.free_at)
            self._left_line = self._syncer_line.reserve(since, num_bytes)
        left = max(self._left_line, self._serializer.reserve(now, num_bytes))
        if self._faults is not None:
            left = max(left, self._faults.reserve(self._direction, now, num_bytes))
        return left

    def dial(self, now: float) -> float:
        """When the first packet of a new connection (its SYN, or the answer to one) arrives.

        In an outage it is sent again more slowly than data is: who dials anew is there sooner.
        """
        return self.send(now, 0, SYN_RTO_S)

    def _recovery_s(self, num_bytes: int) -> float:
        """How long lost packets hold up the rest, which TCP hands over in order.

        The losses of one flight are recovered together in one round trip (SACK): counted one by
        one, 1 % loss would leave bbr a tenth of what was measured. A retransmission that is lost
        again costs a timeout. Of a long message only the last round trip can delay the end.
        """
        link = self._link
        if not link.loss or not num_bytes:
            return 0.0
        rtt_s = link.rtt_ms / 1e3
        flight = max(SEGMENT_BYTES, self._rate / BITS_PER_BYTE * rtt_s)
        packets = -(-int(min(num_bytes, flight)) // SEGMENT_BYTES)
        lost = _binomial(self._rng, packets, link.loss)
        delay = rtt_s if lost else 0.0
        timeout = rtt_s + RTO_MIN_S
        while lost := _binomial(self._rng, lost, link.loss):
            delay += timeout
            timeout *= 2
        return delay

    def _after_outages(
        self, begin: float, left: float, arrival: float, first_timeout_s: float
    ) -> float:
        """Move an arrival behind every outage that it meets.

        TCP finds the path working again only when its next timeout ends: first_timeout_s *
        (2^k - 1) after the first loss, up to twice the outage later. It then starts from a small
        window.
        """
        for attempt in range(MAX_CUTS):
            cut = self._first_cut(begin, arrival)
            if cut is None:
                return max(arrival, self._last)
            lost_at = max(begin, cut[0])
            timeout = first_timeout_s
            resume = lost_at + timeout
            while resume < cut[1]:
                timeout *= 2
                resume += timeout
            if attempt >= IN_STEP_CUTS:
                resume = max(lost_at, cut[1]) + 1e-6
            rest = max(0.0, left - lost_at)
            begin, left = resume, resume + rest
            arrival = left + self._one_way_s
            self._window.resume(left)
        raise RuntimeError(
            f"after {MAX_CUTS} outages still no gap for a round trip of {self._link.rtt_ms:g} ms; "
            "make network.outages shorter or rarer"
        )

    def _first_cut(self, begin: float, end: float) -> tuple[float, float] | None:
        outages = (*self._outages, *(self._faults.cuts if self._faults is not None else ()))
        cuts = [o.first_overlap(begin - self._start, end - self._start) for o in outages]
        found = min((cut for cut in cuts if cut), default=None)
        return found and (found[0] + self._start, found[1] + self._start)


class LinkModel:
    """All paths of a profile.

    Args:
        seed: of jitter and loss.
        start: when the outages' clocks begin, on the clock that `LinkPath.send` is given.
    """

    def __init__(self, profile: WanProfile, seed: int = 0, start: float = 0.0) -> None:
        self.start = start
        self._profile, self._seed = profile, seed
        self._serializers: dict[tuple[str, Direction], Serializer] = {}
        self._random: dict[tuple[str, Direction], Random] = {}
        mbit_s = profile.syncer_line_mbit_s
        self._syncer_lines = {way: Serializer(1e6 * mbit_s) for way in ("up", "down") if mbit_s}

    def serializer(self, region: str, direction: Direction) -> Serializer:
        """The pipe that all learners of `region` share in this direction."""
        key = (region, direction)
        if key not in self._serializers:
            self._serializers[key] = Serializer(rate_bit_s(self._profile.link(region), direction))
        return self._serializers[key]

    def path(
        self,
        region: str,
        direction: Direction,
        faults: PathFaults | None = None,
        overtakes: bool = False,
    ) -> LinkPath:
        """One direction of a new connection between a learner's region and the syncer."""
        key = (region, direction)
        if key not in self._random:
            ends = (region, self._profile.syncer_region)
            source, destination = ends if direction == "up" else ends[::-1]
            # seeded by name: another region in the profile does not change this stream
            self._random[key] = Random(f"{self._seed}:{source}>{destination}:{direction}")
        return LinkPath(
            self._profile.link(region),
            direction,
            self.serializer(region, direction),
            self._random[key],
            self._profile.outages_of(region),
            self.start,
            faults,
            self._syncer_lines.get(direction),
            overtakes,
            self._profile.connections,
        )


def _binomial(rng: Random, trials: int, probability: float) -> int:
    """Successes among `trials`, drawn by the gaps between them: the cost grows with the result."""
    if not trials or not probability:
        return 0
    count, position = 0, 0
    while True:
        position += int(log(1.0 - rng.random()) / log1p(-probability)) + 1
        if position > trials:
            return count
        count += 1
