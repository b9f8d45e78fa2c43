"""A tiny model whose transfers and checkpoints take as long as a large one's, in virtual time."""

from __future__ import annotations

import itertools

import pytest

from dd_lightning.lab.simulate.processes import VirtualDisk
from dd_lightning.records import read_tape
from dd_lightning.syncer.checkpoints import FREE_BYTES
from dd_lightning.syncer.server import SyncerServer
from tests.simulated_runs import Silent, prepare, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


def rows(folder, event):
    return [row for row in read_tape(folder / "tape.jsonl") if row["event"] == event]


def test_the_last_work_is_handed_in_although_that_takes_longer_than_the_timeout(simulate):
    folder, _ = simulate(
        "network=us_eu",
        "network.bandwidth_scale=0.0002",
        "algorithm.codec=none",
        "algorithm.fragments=24",
        "algorithm.sync_every=24",
        "simulate.step_s=5",
        "trainer.max_steps=12",
        "timeouts.round=12",
        "timeouts.connect=600",
        "task.module.gpt.width=64",
        "timeouts.reanchor=12",
        "timeouts.flush=12",
    )
    last = [r["t_s"] for r in rows(folder, "contribution") if r["final"] and r["learner"] == "1"]
    assert max(last) - min(last) > 12
    assert "unsent" not in {row["cause"] for row in rows(folder, "lost")}


@pytest.mark.parametrize(("is_large", "rest_s"), [(False, 2.0), (True, 6.0)])
def test_a_slow_disk_rests_between_two_checkpoints(
    prepared_text, tmp_path, monkeypatch, is_large, rest_s
):
    write_s, every_s = 1.5, 2.0
    if is_large:  # so that such a time is to be expected
        monkeypatch.setattr("dd_lightning.protocol.layout.DISK_RATE", 1.0)
    overrides = ["trainer.max_steps=20", "simulate.step_s=1", f"checkpoint.every_s={every_s}"]
    run = prepare(settings_of(prepared_text, *overrides), tmp_path, Silent())
    monkeypatch.setattr(
        VirtualDisk, "write_beside", lambda _, write: run.time.at(run.time.now + write_s, write)
    )
    assert run.execute().status == "finished"
    written_s = [row["t_s"] for row in rows(tmp_path, "checkpoint")][:3]
    assert [b - a for a, b in itertools.pairwise(written_s)] == pytest.approx(
        [write_s + rest_s] * 2
    )


@pytest.fixture
def slow_disk(prepared_text, tmp_path, monkeypatch):
    """Plays a run whose first checkpoint takes so long; `act` is given its server after 5 s."""

    def play(write_s, act=lambda server, now: None, free_bytes=0):
        overrides = ["trainer.max_steps=18", "simulate.step_s=1", "algorithm.fragments=6"]
        overrides += ["algorithm.sync_every=6", "timeouts.cut=4"]
        overrides += [f"timeouts.{name}=12" for name in ("reanchor", "round", "flush")]
        run = prepare(settings_of(prepared_text, *overrides), tmp_path, Silent())
        delays_s, start = iter([write_s]), SyncerServer.start

        def start_and_act(server):
            run.time.at(5.0, lambda: act(server, run.time.now))
            start(server)

        monkeypatch.setattr("dd_lightning.syncer.checkpoints.FREE_BYTES", free_bytes)
        monkeypatch.setattr(SyncerServer, "start", start_and_act)
        monkeypatch.setattr(
            VirtualDisk,
            "write_beside",
            lambda _, write: run.time.at(run.time.now + next(delays_s, 0.0), write),
        )
        return run.execute().status

    return play


def longest_round_s(folder):
    return max(row["t_s"] - row["opened_s"] for row in rows(folder, "merge"))


def test_merges_wait_for_the_disk_before_a_large_model_is_in_memory_twice(slow_disk, tmp_path):
    assert slow_disk(9.0) == "finished" and 5 < longest_round_s(tmp_path) < 9
    assert sum("faster disk" in row["text"] for row in rows(tmp_path, "warning")) == 1


@pytest.mark.slow
def test_those_of_a_small_model_never_do(slow_disk, tmp_path):
    assert slow_disk(9.0, free_bytes=FREE_BYTES) == "finished" and longest_round_s(tmp_path) < 2


@pytest.mark.slow
def test_a_disk_that_hangs_is_waited_for_once(slow_disk, tmp_path):
    assert slow_disk(35.0) == "finished" and 12 < longest_round_s(tmp_path) < 15


@pytest.mark.slow
def test_a_signal_ends_the_wait(slow_disk, tmp_path):
    assert slow_disk(35.0, lambda server, _: server.request_stop("SIGINT")) == "failed"
    assert 2 < longest_round_s(tmp_path) < 4


@pytest.mark.slow
def test_a_cut_does_not_fail_for_it(slow_disk, tmp_path):
    slow_disk(35.0, lambda server, now: server._request_cut(now, 0))
    assert "recorded" in {row["state"] for row in rows(tmp_path, "cut")}
