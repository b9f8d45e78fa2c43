"""A signal that reaches a syncer while it writes the end of a run that has ended by itself."""

import signal
from types import SimpleNamespace

import pytest

from dd_lightning.crash_points import watch
from dd_lightning.records import read_tape
from dd_lightning.syncer.command import main
from dd_lightning.syncer.server import SyncerServer

pytestmark = pytest.mark.unit


@pytest.fixture(autouse=True)
def run_that_ends_without_a_signal(monkeypatch):
    start = SyncerServer.start

    def start_and_stop(server):
        server.request_stop("every learner has left")
        start(server)

    monkeypatch.setattr(SyncerServer, "start", start_and_stop)


def ends_on_the_tape(run_dir, signals):
    """Run a syncer, and signal it just before its last row."""

    def arrive(name):
        for number in signals if name == "end.before_run_end" else ():
            signal.raise_signal(number)

    before = {number: signal.signal(number, signal.default_int_handler) for number in set(signals)}
    watch(SimpleNamespace(is_next=lambda _: False, arrive=arrive))
    try:
        main(["--run-dir", str(run_dir), "learners=1"])
    finally:
        watch(None)
        for number, handler in before.items():
            signal.signal(number, handler)
    return [row["status"] for row in read_tape(run_dir / "tape.jsonl") if row["event"] == "run_end"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_first_signal_lets_the_syncer_write_the_end(tmp_path, number):
    assert ends_on_the_tape(tmp_path, [number]) == ["interrupted"]


def test_the_signals_of_one_preemption_let_the_syncer_write_the_end(tmp_path):
    signals = [signal.SIGTERM, signal.SIGHUP, signal.SIGTERM]  # the last one from its launcher
    assert ends_on_the_tape(tmp_path, signals) == ["interrupted"]


def test_a_second_signal_cuts_the_end_short(tmp_path):
    assert ends_on_the_tape(tmp_path, [signal.SIGINT] * 2) == []
