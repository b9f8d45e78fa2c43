"""The pace of uploads, on a path that is computed: one queue before a pipe of constant rate."""

from __future__ import annotations

import socket
from itertools import pairwise

import pytest

from dd_lightning.transport import Pace, TcpInfo, tcp

pytestmark = pytest.mark.unit
ROUND_TRIP_S, TICK_S, CONNECTIONS = 0.1, 0.01, 4
TCP = 1.5  # times what comes through: what a connection sends that nothing holds back


def on_a_path(seconds: float, rates: list[float], others_s: float = 0.0) -> list[tuple[float, int]]:
    """(seconds of queue, limit of a connection) at each tick.

    Args:
        rates: of the pipe, bytes/s, each for the same time.
        others_s: of queue that others keep there.
    """
    pace, due_s, limit = Pace(), 0.0, 1 << 40
    queue, sent, seen = 0.0, 0.0, []
    for tick in range(round(seconds / TICK_S)):
        now = 1000.0 + tick * TICK_S
        rate = rates[int(tick * TICK_S / seconds * len(rates))]
        offered = min(limit * CONNECTIONS, TCP * rate) * TICK_S
        queue = min(queue + offered - rate * TICK_S, rate * ROUND_TRIP_S)
        sent += rate * TICK_S + min(queue, 0.0)
        queue = max(queue, 0.0)
        queue_s = others_s + queue / rate
        if now >= due_s:
            info = TcpInfo(0.0, ROUND_TRIP_S + queue_s, ROUND_TRIP_S, int(sent / CONNECTIONS), 0, 1)
            limit, due_s = pace.limit(now, [info] * CONNECTIONS), pace.due_s
        seen.append((queue_s, limit))
    return seen


def test_a_path_is_filled_without_a_queue() -> None:
    seen = on_a_path(30.0, [1e7])[1000:]
    assert sum(queue_s for queue_s, _ in seen) / len(seen) < 0.2 * ROUND_TRIP_S
    assert sum(min(CONNECTIONS * limit, 1e7) for _, limit in seen) / len(seen) > 0.95e7


def test_what_becomes_free_is_found_within_seconds() -> None:
    seen = on_a_path(30.0, [1e6, 1e7])
    assert max(CONNECTIONS * limit for _, limit in seen[500:1500]) < 2e6
    assert CONNECTIONS * seen[2000][1] > 0.9e7  # 5 s after


def test_a_queue_is_stopped_as_it_begins() -> None:
    assert max(queue_s for queue_s, _ in on_a_path(12.0, [1e7])[500:]) < 0.15 * ROUND_TRIP_S


def test_a_short_delay_that_is_always_there_neither_lowers_the_limit_nor_keeps_it_low() -> None:
    seen = on_a_path(30.0, [1e6, 1e7], others_s=0.1 * ROUND_TRIP_S)
    assert min(CONNECTIONS * limit for _, limit in seen[700:1500]) > 0.9e6
    assert CONNECTIONS * seen[2700][1] > 0.8e7


def test_a_queue_of_others_stops_nobody_for_long() -> None:
    limits = [limit for _, limit in on_a_path(60.0, [1e7], others_s=0.1)]
    assert min(CONNECTIONS * limit for limit in limits) > 0.7e7
    free = [limit > 1 << 60 for limit in limits]
    assert sum(free) > 0.7 * len(free)
    assert sum(now != then for then, now in pairwise(free)) > 2  # it is tried again


def test_a_limit_that_holds_nothing_back_does_not_grow_for_ever() -> None:
    pace, rate = Pace(), 1e7
    for look in range(1000):
        now = pace.due_s
        rtt_s = 2 * ROUND_TRIP_S if look < 5 else ROUND_TRIP_S  # a queue, then never again
        limit = pace.limit(now, [TcpInfo(0.0, rtt_s, ROUND_TRIP_S, int(now * rate), 0, 1)])
    assert rate < limit < 2 * rate


def test_a_pause_between_uploads_is_not_taken_for_a_slow_path() -> None:
    pace, rate, paused_s = Pace(), 1e7, 0.0
    for waiting, pause_s in [(1, 0), (1, 0), (1, 0), (1, 0), (0, 0), (1, 10), (1, 0)]:
        now, paused_s = pace.due_s + pause_s, paused_s + pause_s
        sent = int((now - paused_s) * rate)
        limit = pace.limit(now, [TcpInfo(0.0, 2 * ROUND_TRIP_S, ROUND_TRIP_S, sent, 0, waiting)])
    assert 0.8 * rate < limit < rate


def test_a_kernel_without_bbr_is_warned_of_once(monkeypatch, caplog) -> None:
    monkeypatch.setattr(tcp, "BBR", b"no_such_thing")
    tcp._warn_without_bbr.cache_clear()
    with socket.socket() as unconnected:  # whose least round trip is endless
        for _ in range(2):
            tcp.prefer_bbr(unconnected.fileno())
    assert caplog.text.count("modprobe tcp_bbr") == 1
