"""An error in the server thread or in training ends the syncer, which says so, and no learner."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dd_lightning.protocol.messages import Join
from dd_lightning.records import read_tape
from dd_lightning.syncer.run import SyncerRun
from dd_lightning.syncer.settings import parse
from dd_lightning.transport.frames import Arrival, Disconnected
from dd_lightning.transport.learner_channel import LearnerChannel
from dd_lightning.transport.rendezvous import lookup
from tests.syncer_learner import TENSORS, ScriptedLearner
from tests.transport_samples import count, until

pytestmark = [pytest.mark.integration, pytest.mark.patient]
LOOKUP_S, RUN_S, STEPS = 60.0, 90.0, 1_000_000


@pytest.fixture
def run(tmp_path):
    """A syncer that is not yet executed."""
    settings = ["--run-dir", str(tmp_path / "run"), "algorithm.fragments=2", "learners=1"]
    settings += ["algorithm.codec=none", "algorithm.sync_every=8", "algorithm.outer.momentum=0.3"]
    with contextlib.ExitStack() as close:
        yield SyncerRun(parse(settings), close)


@pytest.fixture
def learner(run):
    """A learner that runs in a thread until it is released or cut off."""
    found = lookup(run.address, LOOKUP_S)
    with ThreadPoolExecutor() as pool:
        dialled = pool.submit(LearnerChannel, found, most_bytes=1 << 24, connect_timeout_s=LOOKUP_S)
        while not dialled.done():
            run.server._channel._gate.answer()  # as its server does, once it is executed
    channel = dialled.result()
    scripted = ScriptedLearner(channel, "0", STEPS)

    def go() -> None:
        with contextlib.suppress(ConnectionError):
            scripted.run(RUN_S)
        channel.close()

    thread = threading.Thread(target=go)
    thread.start()
    yield scripted
    thread.join(RUN_S)
    assert not thread.is_alive()


def last_event(tmp_path: Path) -> dict:
    return list(read_tape(tmp_path / "run" / "tape.jsonl"))[-1]


def test_a_signal_at_the_announcement_ends_the_run_in_order(tmp_path, run) -> None:
    outcome = run.execute(lambda: os.kill(os.getpid(), signal.SIGINT))
    assert outcome.status == last_event(tmp_path)["status"] == "interrupted"


def test_a_process_that_joins_again_has_its_last_session_closed(run) -> None:
    def join_twice() -> None:
        with contextlib.ExitStack() as close:
            close.callback(lambda: run.server.request_stop("the test is over"))
            found = lookup(run.address, LOOKUP_S)
            channels = [LearnerChannel(found, most_bytes=1 << 20) for _ in range(2)]
            for number, channel in enumerate(channels, start=1):
                close.callback(channel.close)
                channel.send(Join(learner="0", incarnation="a", number=number, tensors=TENSORS))
                until(channel, count(Arrival, 1))
            until(channels[0], count(Disconnected, 1))
            assert channels[1].can_upload()

    with ThreadPoolExecutor() as pool:
        joined = pool.submit(join_twice)
        run.execute()
        joined.result()


def test_an_error_in_training_ends_the_syncer_and_no_learner(
    tmp_path, run, learner, monkeypatch
) -> None:
    def broken(self, job, optimizer):
        raise MemoryError("no room for Δ")

    monkeypatch.setattr("dd_lightning.syncer.module.Merger.merge", broken)
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(MemoryError, match="no room"):
        run.execute()
    assert not learner.told_to_finish
    assert last_event(tmp_path)["status"] == "failed"
    assert signal.getsignal(signal.SIGTERM) is before
    run.server._channel.close()  # as the end of the process does


def test_an_error_in_the_server_thread_ends_fit_with_it(
    tmp_path, run, learner, monkeypatch
) -> None:
    merged = run.server._core.merged

    def broken(job, result, now):
        if job.round == 3:
            raise KeyError("a bug in the core")
        merged(job, result, now)

    monkeypatch.setattr(run.server._core, "merged", broken)
    with pytest.raises(KeyError, match="a bug in the core"):
        run.execute()
    assert last_event(tmp_path)["status"] == "failed"
    run.server._channel.close()  # the learner sees the connection close
