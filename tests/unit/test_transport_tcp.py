"""The pace of uploads, on a path that is computed: one queue before a pipe of constant rate."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from itertools import pairwise

import pytest

from dd_lightning.transport import Pace, TcpInfo, tcp

pytestmark = pytest.mark.unit
ROUND_TRIP_S, TICK_S, CONNECTIONS, PACKET_BYTES = 0.1, 0.01, 4, 100
TCP = 1.5  # times what comes through: what a connection sends that nothing holds back


def on_a_path(
    seconds: float,
    rates: list[float],
    others_s: Callable[[float], float] = lambda _: 0.0,
    sends: Callable[[float], bool] = lambda _: True,
) -> list[tuple[float, int]]:
    """(seconds of queue, limit of all connections) at each tick. What happens on the path is seen a
    round trip later.

    Args:
        rates: of the pipe, bytes/s, each for the same time.
        others_s: of queue that others keep there at that second.
        sends: whether there is an upload at that second.
    """
    pace, limit, queue, seen = Pace(), tcp.NO_LIMIT, 0.0, []
    delivered = CONNECTIONS * PACKET_BYTES * (2**32 - 1e5)  # the kernel's count soon begins anew
    past = deque([(0.0, delivered)], maxlen=round(ROUND_TRIP_S / TICK_S))
    for tick in range(round(seconds / TICK_S)):
        now = tick * TICK_S
        rate = rates[int(now / seconds * len(rates))]
        offered = min(limit, TCP * rate) * TICK_S * sends(now)
        queue = min(queue + offered - rate * TICK_S, rate * ROUND_TRIP_S)
        delivered += rate * TICK_S + min(queue, 0.0)
        queue = max(queue, 0.0)
        past.append((others_s(now) + queue / rate, delivered))
        if now >= pace.due_s:
            queue_s, known = past[0]
            info = TcpInfo(
                heard_s=0.0,
                rtt_s=ROUND_TRIP_S + queue_s,
                least_rtt_s=ROUND_TRIP_S,
                delivered=int(known / CONNECTIONS / PACKET_BYTES) % 2**32,
                packet_bytes=PACKET_BYTES,
                received=0,
                waiting=sends(now),
                unacked=delivered - known > 1,
            )
            limit = CONNECTIONS * pace.limit(now, [info] * CONNECTIONS)
        seen.append((past[-1][0], limit))
    return seen


def test_a_path_is_filled_with_a_short_queue() -> None:
    seen = on_a_path(30.0, [1e7])[200:]
    assert max(queue_s for queue_s, _ in seen) < 0.2 * ROUND_TRIP_S
    assert sum(min(limit, 1e7) for _, limit in seen) / len(seen) > 0.98e7
    assert max(limit for _, limit in seen) < 1.1e7


@pytest.mark.parametrize("rate", [1e7, 3e7, 1e9])
def test_a_new_connection_finds_its_path_within_seconds_and_without_a_long_queue(rate) -> None:
    seen = on_a_path(10.0, [rate])
    assert max(queue_s for queue_s, _ in seen) < 0.25 * ROUND_TRIP_S
    assert seen[700][1] > 0.95 * rate


@pytest.mark.parametrize("delay_s", [0.012, 0.05])
@pytest.mark.parametrize("share", [0.2, 0.5, 0.66])
def test_delays_of_others_that_end_the_beginning_too_early_keep_nobody_slow(share, delay_s) -> None:
    seen = on_a_path(30.0, [6e8], lambda now: delay_s * (now % 0.3 < 0.3 * share))[1000:]
    assert sum(min(limit, 6e8) for _, limit in seen) / len(seen) > 0.8 * 6e8


def test_what_becomes_free_is_found_within_seconds() -> None:
    seen = on_a_path(30.0, [1e6, 1e7])
    assert max(limit for _, limit in seen[500:1500]) < 2e6
    assert seen[2000][1] > 0.9e7  # 5 s after


def test_a_path_that_becomes_slower_is_measured_anew() -> None:
    seen = on_a_path(40.0, [1e7, 2e6])[3400:]
    assert max(queue_s for queue_s, _ in seen) < 0.2 * ROUND_TRIP_S


def test_a_short_delay_that_is_always_there_neither_lowers_the_limit_nor_keeps_it_low() -> None:
    seen = on_a_path(30.0, [1e6, 1e7], others_s=lambda _: 0.05 * ROUND_TRIP_S)
    assert min(limit for _, limit in seen[700:1500]) > 0.9e6
    assert seen[2900][1] > 0.8e7


@pytest.mark.parametrize("others_s", [0.015, 0.1])
def test_a_queue_of_others_stops_nobody_for_long(others_s) -> None:
    limits = [limit for _, limit in on_a_path(60.0, [1e7], lambda _: others_s)]
    assert min(limits[500:]) > 0.4e7
    assert sum(min(limit, 1e7) for limit in limits) / len(limits) > 0.9e7
    free = [limit > 1 << 60 for limit in limits]
    assert sum(now != then for then, now in pairwise(free)) > 2  # it is tried again


def test_a_delay_of_others_that_comes_and_goes_does_not_lower_the_limit_again_and_again() -> None:
    seen = on_a_path(60.0, [1e7], lambda now: 0.02 * (now % 1.25 < 1))[3000:]
    assert sum(min(limit, 1e7) for _, limit in seen) / len(seen) > 0.8e7


def test_short_uploads_are_held_too_and_a_pause_is_not_taken_for_a_slow_path() -> None:
    seen = on_a_path(20.0, [1e7], sends=lambda now: now % 2 < 0.3)[400:]
    assert max(queue_s for queue_s, _ in seen) < 0.2 * ROUND_TRIP_S
    assert all(0.9e7 < limit < 1.2e7 for _, limit in seen)


def test_looks_with_unknown_time_between_them_measure_nothing() -> None:
    """As when the thread that looks has encoded a large fragment meanwhile."""
    pace, now, delivered = Pace(), 0.0, 0
    for since_s in [tcp.LOOK_S] * 6 + [1.0] + [tcp.LOOK_S] * 2:
        now, delivered = now + since_s, delivered + 250
        info = TcpInfo(0.0, 1.11 * ROUND_TRIP_S, ROUND_TRIP_S, delivered, 1000, 0, 1, 1)
        limit = pace.limit(now, [info])
        assert limit > 0.96 * 5e6
    assert limit < 5e6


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
