"""The server thread's loop on a scripted channel and core."""

from __future__ import annotations

import types

import pytest

from dd_lightning.protocol.actions import Done
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.cuts import Cuts
from dd_lightning.protocol.messages import Goodbye
from dd_lightning.records.tape import TapeWriter
from dd_lightning.syncer.module import RoundStream
from dd_lightning.syncer.runtime import SyncerRuntime
from dd_lightning.syncer.server import SyncerServer
from dd_lightning.syncer.status import TapeFeed
from dd_lightning.transport.frames import Arrival

pytestmark = pytest.mark.unit
SLOW_S = 6.0  # that the core takes for each message here


class SlowCore:
    """Notes when it is told of what; every message takes it long."""

    def __init__(self, clock: list[float]) -> None:
        self.config = SyncerConfig()
        self.run = types.SimpleNamespace(merges=0, initialized=False, layout=None)
        self.run.arrivals = types.SimpleNamespace(sessions={"s": ("0", 1)})
        self.run.start = types.SimpleNamespace(has_mirror=False)
        self.run.live = [types.SimpleNamespace(reported_s=clock[0])]
        self.checkpoints = types.SimpleNamespace(
            request_if_due=lambda now: None, saw_write=lambda left, now: None
        )
        self.told: list[tuple[str, float]] = []
        self._clock = clock
        self._done = False

    def receive(self, session, message, now, payload) -> None:
        self.told.append(("message", now))
        self._clock[0] += SLOW_S

    def tick(self, now) -> None:
        self.told.append(("tick", now))

    def next_deadline(self, now) -> None:
        return None

    def take(self) -> list:
        if len(self.told) < 5 or self._done:
            return []
        self._done = True
        return [Done("finished", "")]

    def status(self, now) -> dict:
        return {"learners": {}}


class Script:
    """Two messages at the first poll, one at each later one."""

    def __init__(self) -> None:
        self.polls = 0

    def poll(self, timeout_s) -> list:
        self.polls += 1
        message = Arrival("s", Goodbye(generation=1, reason=""), None, 1)
        return [message] * (2 if self.polls == 1 else 1)

    def wire_bytes(self, session) -> tuple[int, int]:
        return 0, 0


def test_leases_are_looked_at_only_as_of_the_last_time_the_channel_was_read(tmp_path) -> None:
    clock = [100.0]
    core = SlowCore(clock)
    tape = TapeWriter(tmp_path / "tape.jsonl")
    feed, stream = TapeFeed(tape), RoundStream()
    server = SyncerServer(
        core, Cuts(), Script(), stream, feed, lambda: clock[0], tmp_path, SyncerRuntime()
    )
    server.start()
    assert server.ends(10.0)
    tape.close()
    assert server.error is None
    # by the first tick 12 s have gone by, more than a lease, but no later report was read yet
    assert core.told[:3] == [("message", 100.0), ("message", 100.0), ("tick", 100.0)]
    assert core.told[3:5] == [("message", 112.0), ("tick", 112.0)]
    # a learner whose reports are still unread behind these has lost nothing of its lease
    assert core.run.live[0].reported_s == clock[0]
