"""Connections that share a region's pipe: they take turns, and their bytes arrive later.

A `Flow` is one direction of one connection, a `Lane` all flows that share a pipe, and the `Pump`
drives them with one timer. The proxy runs it on asyncio's clock, the simulator on virtual time.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any

from dd_lightning.experiment.settings.network import MIB, Link
from dd_lightning.lab.network.link import (
    BITS_PER_BYTE,
    Direction,
    LinkModel,
    LinkPath,
    Serializer,
    flow_rate_bit_s,
    rate_bit_s,
)

MAX_CHUNK_BYTES = 64 * 1024
MIN_CHUNK_BYTES = 4 * 1024
CHUNK_S = 0.01  # a chunk takes about this long on the pipe: the unit in which flows take turns
HORIZON_S = 0.002  # the pipe is filled this far ahead, so that timers of 1 ms do not leave gaps
SLACK_S = 0.02  # what a flow may hold beyond the pipe's content, to ride out a late event loop
TICK_S = 0.001  # smallest step of the timer: what epoll can time, and few wake-ups on a busy core


def chunk_bytes(link: Link, direction: Direction) -> int:
    """Size in which a flow's bytes take turns with those of other flows."""
    size = int(rate_bit_s(link, direction) / BITS_PER_BYTE * CHUNK_S)
    return max(MIN_CHUNK_BYTES, min(size, MAX_CHUNK_BYTES))


def capacity_bytes(link: Link, direction: Direction) -> int:
    """Bytes that a flow may hold: what is on one way of the pipe, and two chunks to be sent next.

    Never more than half the TCP window: bytes are let go when they arrive, not when their
    acknowledgement is back.
    """
    rtt_s, jitter_s = link.rtt_ms / 1e3, link.jitter_ms / 1e3
    held_s = rtt_s / 2 + 4 * jitter_s + SLACK_S + (2 * rtt_s if link.loss else 0.0)
    pipe = flow_rate_bit_s(link, direction) / BITS_PER_BYTE * held_s
    return int(min(pipe, link.window_mib * MIB / 2)) + 2 * chunk_bytes(link, direction)


class Flow:
    """One direction of one connection. An empty chunk is its close.

    Args:
        capacity: bytes that it may hold.
        chunk: bytes that it sends in one turn.
        hand_over: called when a chunk may have arrived; false: the receiver takes no more for now.
        emptied: called when everything is on its way.
    """

    _numbers = count()

    def __init__(
        self,
        path: LinkPath,
        capacity: int,
        chunk: int = MAX_CHUNK_BYTES,
        hand_over: Callable[[], bool] = lambda: True,
        emptied: Callable[[], None] = lambda: None,
    ) -> None:
        self.path, self.capacity, self.chunk = path, capacity, chunk
        self.hand_over, self.emptied = hand_over, emptied
        self.timed = False  # whether the pump waits for its next arrival
        self.number = next(self._numbers)  # breaks ties between arrivals
        self._waiting: deque[tuple[float, memoryview]] = deque()  # since when, bytes
        self._arriving: deque[tuple[float, memoryview]] = deque()  # when, bytes
        self._held = 0

    def room(self) -> int:
        """Bytes that may be pushed now."""
        return self.capacity - self._held

    @property
    def waiting(self) -> bool:
        """Whether something has not been sent yet."""
        return bool(self._waiting)

    @property
    def num_waiting_bytes(self) -> int:
        """Bytes that have not been sent yet."""
        return sum(len(data) for _, data in self._waiting)

    @property
    def next_arrival(self) -> float | None:
        """When the first chunk on its way arrives."""
        return self._arriving[0][0] if self._arriving else None

    def push(self, now: float, data: bytes | range) -> None:
        """Take in at most `room()` bytes, or a close (no bytes). A range stands for so many bytes
        whose content does not matter, and takes no memory."""
        assert len(data) <= self.room(), (len(data), self.room())
        self.path.expect(len(data))
        self._held += len(data)
        self._waiting.append((now, data if isinstance(data, range) else memoryview(data)))

    def send_chunk(self) -> None:
        """Send one chunk of what waits."""
        since, data = self._waiting.popleft()
        if len(data) > self.chunk:
            self._waiting.appendleft((since, data[self.chunk :]))
            data = data[: self.chunk]
        self._arriving.append((self.path.send(since, len(data)), data))

    def pop_arrived(self, now: float) -> memoryview | None:
        """The next chunk that has arrived by `now`, in the order pushed; empty: the close."""
        if not self._arriving or self._arriving[0][0] > now:
            return None
        data = self._arriving.popleft()[1]
        self._held -= len(data)
        return data

    def drop_waiting(self) -> int:
        """Forget what has not been sent yet; returns how many bytes that was."""
        dropped = self.num_waiting_bytes
        self._waiting.clear()
        self._held -= dropped
        return dropped


class Lane:
    """The flows of a region in one direction, which take turns on the pipe that they share."""

    def __init__(self, serializer: Serializer) -> None:
        self._serializer = serializer
        self._turns: deque[Flow] = deque()

    @property
    def is_busy(self) -> bool:
        """Whether a flow waits for its turn."""
        return bool(self._turns)

    def enlist(self, flow: Flow) -> None:
        """Let a flow with something to send take turns."""
        if flow not in self._turns:
            self._turns.append(flow)

    def pump(self, now: float) -> list[Flow]:
        """Fill the pipe up to `HORIZON_S` ahead; returns the flows that have sent something.

        A flow that its own window, loss or outage holds back is passed over: it would take
        capacity now that it can only use later.
        """
        sent: dict[Flow, None] = {}
        passed = 0
        while self._turns and passed < len(self._turns):
            if self._serializer.free_at > now + HORIZON_S:
                break
            flow = self._turns.popleft()
            if not flow.waiting:  # it was dropped meanwhile
                continue
            if flow.path.ready_at > now + HORIZON_S:
                self._turns.append(flow)
                passed += 1
                continue
            passed = 0
            flow.send_chunk()
            sent[flow] = None
            if flow.waiting:
                self._turns.append(flow)
        return list(sent)

    def next_pump(self) -> float | None:
        """When pumping can go on; None with nothing to send."""
        if not self._turns:
            return None
        ready = min(flow.path.ready_at for flow in self._turns)
        return max(ready, self._serializer.free_at) - HORIZON_S / 2


class Pump:
    """Gives flows their turns and hands chunks over when they arrive.

    Args:
        loop: an asyncio loop, or whatever has its `time` and `call_at`.
        tick_s: smallest step of the timer; 0 where time is virtual.
    """

    def __init__(self, model: LinkModel, loop: Any, tick_s: float = TICK_S) -> None:
        self._model, self._loop, self._tick_s = model, loop, tick_s
        self._lanes: dict[tuple[str, Direction], Lane] = {}
        self._arrivals: list[tuple[float, int, Flow]] = []
        self._timer: Any = None

    def now(self) -> float:
        """The loop's clock, s."""
        return self._loop.time()

    def lane(self, region: str, direction: Direction) -> Lane:
        """The lane that the flows of this region share."""
        key = (region, direction)
        if key not in self._lanes:
            self._lanes[key] = Lane(self._model.serializer(region, direction))
        return self._lanes[key]

    def push(self, lane: Lane, flow: Flow, data: bytes | range) -> None:
        """Send bytes, or a close (no bytes)."""
        now = self.now()
        flow.push(now, data)
        lane.enlist(flow)
        self._fill(lane, now)
        self._set_timer()

    def expect(self, flow: Flow) -> None:
        """Hand over again what arrives: the receiver, which took no more, does now."""
        self._await_arrival(flow)
        self._set_timer()

    def close(self) -> None:
        """Stop; what is on its way is lost."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._arrivals.clear()
        self._lanes.clear()

    def _fill(self, lane: Lane, now: float) -> None:
        for flow in lane.pump(now):
            self._await_arrival(flow)
            if not flow.waiting:
                flow.emptied()

    def _await_arrival(self, flow: Flow) -> None:
        if not flow.timed and flow.next_arrival is not None:
            flow.timed = True
            heapq.heappush(self._arrivals, (flow.next_arrival, flow.number, flow))

    def _tick(self) -> None:
        self._timer = None
        now = self.now()
        while self._arrivals and self._arrivals[0][0] <= now:
            flow = heapq.heappop(self._arrivals)[2]
            flow.timed = False
            if flow.hand_over():
                self._await_arrival(flow)
        for lane in self._lanes.values():
            if lane.is_busy:
                self._fill(lane, now)
        self._set_timer()

    def _set_timer(self) -> None:
        """For the next arrival, or the next lane that can be filled again."""
        times = [lane.next_pump() for lane in self._lanes.values() if lane.is_busy]
        if self._arrivals:
            times.append(self._arrivals[0][0])
        if not times:
            return
        when = max(min(times), self.now() + self._tick_s / 2)
        if self._timer is not None:
            if self._timer.when() <= when + self._tick_s / 4:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._tick)
