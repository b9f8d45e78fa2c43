"""The pace of uploads, on a path that is computed: one queue before a pipe of constant rate."""

from __future__ import annotations

import random
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import fmean

import pytest

from dd_lightning.transport import tcp
from dd_lightning.transport.tcp import Pace, TcpInfo

pytestmark = pytest.mark.unit
ROUND_TRIP_S, TICK_S, CONNECTIONS, PACKET_BYTES = 0.15, 0.002, 4, 100
TCP_RATE, TCP_WINDOW = 1.5, 2.5  # what TCP alone sends, times what the path carries and holds
RATE = 25e6


@dataclass
class Uploader:
    """A learner's connections, which are all alike."""

    pace: Pace
    limit: int = 0
    rtt_s: float = 0.0
    under_way: float = 0.0
    delivered: float = CONNECTIONS * PACKET_BYTES * (2**32 - 1e5)  # the count soon begins anew

    def look(self, now: float, least_s: float, has_more: bool) -> None:
        if now >= self.pace.due_s:
            packets = int(self.delivered / CONNECTIONS / PACKET_BYTES) % 2**32
            under_way = round(self.under_way / CONNECTIONS)
            info = TcpInfo(0.0, self.rtt_s, least_s, packets, PACKET_BYTES, 0, has_more, under_way)
            self.limit = CONNECTIONS * self.pace.limit(now, [info] * CONNECTIONS)


@dataclass
class Seen:
    """At each tick."""

    queues: list[float] = field(default_factory=list)  # in round trips
    sent: list[list[float]] = field(default_factory=list)  # by uploader, as a share of the pipe

    def queue(self, since_s: float = 0.0) -> float:
        """The longest."""
        return max(self.queues[round(since_s / TICK_S) :])

    def shares(self, since_s: float) -> list[float]:
        return [fmean(one) for one in zip(*self.sent[round(since_s / TICK_S) :], strict=True)]

    def filled(self, since_s: float) -> float:
        return sum(self.shares(since_s))


def on_a_path(
    seconds: float,
    rates: list[float],
    others_s: Callable[[float], float] = lambda _: 0.0,
    sends: Callable[[float], list[bool]] = lambda _: [True],
    stands: Callable[[float], bool] = lambda _: False,
    least_s: float = ROUND_TRIP_S,
) -> Seen:
    """What happens on the path is heard of a round trip later.

    Args:
        rates: of the pipe, bytes/s, each for the same time.
        others_s: of delay at that second, that no uploader has made.
        sends: for each uploader, whether it has something to send at that second.
        stands: whether their machine stands still at that second.
    """
    uploaders = [Uploader(Pace(seed), rtt_s=least_s) for seed in range(len(sends(0.0)))]
    seen, free_s = Seen(), 0.0
    way: deque[tuple[float, float, Uploader, float]] = deque()  # heard of when, sent when, bytes
    for tick in range(round(seconds / TICK_S)):
        now = tick * TICK_S
        rate = rates[int(now / seconds * len(rates))]
        while way and way[0][0] <= now + TICK_S / 2 and not stands(now):
            _, sent_s, one, came = way.popleft()
            one.rtt_s += 0.5 * (now - sent_s - one.rtt_s)
            one.delivered, one.under_way = one.delivered + came, one.under_way - came
        window = TCP_WINDOW * rate * (least_s + others_s(now)) / len(uploaders) ** 0.5
        seen.sent.append([0.0] * len(uploaders))
        for number, (one, has_more) in enumerate(zip(uploaders, sends(now), strict=True)):
            if stands(now):
                break
            one.look(now, least_s, has_more)
            if has_more and one.under_way < window:
                sent = min(one.limit, TCP_RATE * rate) * TICK_S
                free_s = max(free_s, now) + sent / rate
                way.append((max(now, free_s - TICK_S) + least_s + others_s(now), now, one, sent))
                one.under_way += sent
                seen.sent[-1][number] = sent / rate / TICK_S
        seen.queues.append(max(0.0, free_s - now - TICK_S) / max(least_s, tcp.SHORTEST_TRIP_S))
    return seen


def by_chance(draw: Callable[[random.Random], float]) -> Callable[[float], float]:
    """Drawn anew every 20 ms."""
    return lambda now: draw(random.Random(int(now / 0.02)))


@pytest.mark.parametrize("least_s", [0.01, 0.04, 0.15, 0.3])
def test_a_path_is_filled_with_a_short_queue(least_s) -> None:
    seen = on_a_path(40.0, [RATE], least_s=least_s)
    assert seen.queue(since_s=12) < 0.2 and seen.filled(since_s=12) > 0.98


@pytest.mark.parametrize(("rate", "found_s"), [(1e7, 2), (RATE, 4), (1e9, 12)])
def test_a_new_connection_finds_its_path_in_seconds_without_a_long_queue(rate, found_s) -> None:
    seen = on_a_path(found_s + 3, [rate])
    assert seen.queue() < 0.25 and seen.filled(since_s=found_s) > 0.97


def test_a_lull_of_tcp_itself_is_not_taken_for_room_on_the_path() -> None:
    """BBR all but stops every ten seconds, and is slow to come back."""
    seen = on_a_path(60.0, [RATE], sends=lambda now: [now % 10 < 9 or now % 0.02 < 0.012])
    assert seen.queue(since_s=6) < 0.22


def test_what_becomes_free_is_found_within_seconds() -> None:
    assert on_a_path(30.0, [RATE / 10, RATE]).filled(since_s=21) > 0.97


def test_a_path_that_becomes_slower_has_a_short_queue_again_within_seconds() -> None:
    seen = on_a_path(30.0, [RATE, RATE / 5])
    assert seen.queue(since_s=21) < 0.2 and seen.filled(since_s=21) > 0.97


@pytest.mark.parametrize("jitter_s", [0.005, 0.01])
def test_a_delay_that_wavers_neither_keeps_the_rate_low_nor_lets_a_queue_grow(jitter_s) -> None:
    seen = on_a_path(60.0, [RATE], by_chance(lambda rng: abs(rng.gauss(0, jitter_s))))
    assert seen.filled(since_s=10) > 0.96 and seen.queue() < 0.35


def test_nor_does_a_machine_that_often_stands_still() -> None:
    seen = on_a_path(60.0, [RATE], stands=by_chance(lambda rng: rng.random() < 0.1))
    assert seen.filled(since_s=10) > 0.88 and seen.queue() < 0.3


@pytest.mark.parametrize("delay_s", [0.012, 0.05])
@pytest.mark.parametrize("share", [0.2, 0.5, 0.66])
def test_delays_of_others_that_come_and_go_keep_nobody_slow(share, delay_s) -> None:
    seen = on_a_path(60.0, [6e8], lambda now: delay_s * (now % 0.4 < 0.4 * share))
    assert seen.filled(since_s=25) > 0.8


@pytest.mark.parametrize("others_s", [0.008, 0.015, 0.03, 0.15])
def test_a_queue_of_others_stops_nobody_for_long(others_s) -> None:
    seen = on_a_path(45.0, [RATE], lambda now: others_s * (now > 15))
    assert seen.filled(since_s=15) > 0.9


def test_when_the_others_have_gone_the_queue_is_short_again() -> None:
    assert on_a_path(45.0, [RATE], lambda now: 0.1 * (10 < now < 20)).queue(since_s=37) < 0.2


@pytest.mark.parametrize("learners", [2, 3, 8])
def test_learners_that_come_one_after_the_other_all_get_a_share(learners) -> None:
    seen = on_a_path(80.0, [2e8], sends=lambda now: [now > 5 * n for n in range(learners)])
    shares = seen.shares(since_s=55)
    assert sum(shares) > 0.95 and min(shares) > 0.5 * max(shares)


@pytest.mark.parametrize("upload_s", [0.3, 1.0])
def test_short_uploads_are_held_too_and_a_pause_is_not_taken_for_a_slow_path(upload_s) -> None:
    seen = on_a_path(60.0, [RATE], sends=lambda now: [now % 2 < upload_s])
    assert seen.queue() < 0.25 and seen.filled(since_s=40) > 0.95 * upload_s / 2


def test_uploads_shorter_than_a_round_trip_find_a_fast_path_too() -> None:
    seen = on_a_path(60.0, [1e8], sends=lambda now: [now % 0.5 < 0.12])
    assert seen.filled(since_s=50) > 0.9 * 0.12 / 0.5 and seen.queue() < 0.3


@pytest.mark.parametrize("spike_s", [1.0, 3.0])
@pytest.mark.parametrize("at_s", [10.0, 11.5, 13.0])
def test_one_long_delay_is_forgotten_within_seconds(at_s, spike_s) -> None:
    seen = on_a_path(25.0, [RATE], lambda now: spike_s * (at_s < now < at_s + 0.05))
    assert seen.filled(since_s=at_s + spike_s + 2) > 0.93


@pytest.mark.parametrize(("least_s", "others_s"), [(0.02, 0.3), (0.15, 0.5)])
def test_checks_cost_little_behind_a_long_queue_of_others(least_s, others_s) -> None:
    seen = on_a_path(90.0, [RATE], lambda now: others_s * (now > 10), least_s=least_s)
    assert seen.filled(since_s=25) > 0.93


def test_a_rate_so_low_that_most_looks_hear_nothing_rises_again() -> None:
    pace = Pace(0)
    for look in range(1500):
        rtt_s = ROUND_TRIP_S * (10 if look < 600 else 1)
        info = TcpInfo(0.0, rtt_s, ROUND_TRIP_S, look // 4, 1000, 0, 1, 1000)
        limit = pace.limit(look * tcp.LOOK_S, [info])
        assert look != 599 or limit < 1.2 * tcp.LEAST_RATE
    assert limit >= tcp.FIRST_RATE


def test_a_long_time_between_two_looks_is_not_taken_for_a_fast_path() -> None:
    """As when the thread that looks has encoded a large fragment meanwhile."""
    pace, now = Pace(0), 0.0
    for since_s in ([tcp.LOOK_S] * 6 + [1.0]) * 10:
        now += since_s
        info = TcpInfo(0.0, ROUND_TRIP_S, ROUND_TRIP_S, round(5000 * now), 1000, 0, 1, 1)
        assert pace.limit(now, [info]) < 1.2 * tcp.FIRST_RATE


def test_a_trickle_as_after_an_outage_sets_no_limit_that_would_stop_a_connection() -> None:
    pace = Pace(0)
    for look in range(1000):
        info = TcpInfo(0.0, ROUND_TRIP_S, ROUND_TRIP_S, look, 1000, 0, 1, 1 << 20)
        assert pace.limit(look * tcp.LOOK_S, [info]) >= tcp.LEAST_RATE


def test_nothing_is_held_back_within_a_data_centre() -> None:
    pace = Pace()
    for look in range(10):
        info = TcpInfo(0.0, 0.04, 1e-4, look, 1000, 0, 1, 1)
        assert pace.limit(look * tcp.LOOK_S, [info]) == tcp.NO_LIMIT and not pace.is_busy


def test_a_kernel_without_bbr_is_warned_of_once(monkeypatch, caplog) -> None:
    monkeypatch.setattr(tcp, "BBR", b"no_such_thing")
    tcp._warn_without_bbr.cache_clear()
    with socket.socket() as unconnected:  # whose least round trip is endless
        for _ in range(2):
            tcp.prefer_bbr(unconnected.fileno())
    assert caplog.text.count("modprobe tcp_bbr") == 1
