"""A tiny model whose transfers and checkpoints take as long as a large one's, in virtual time."""

from __future__ import annotations

import itertools

import pytest

from dd_lightning.lab.simulate import VirtualDisk
from dd_lightning.records import read_tape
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


def test_a_slow_disk_rests_between_two_checkpoints(prepared_text, tmp_path, monkeypatch):
    write_s, every_s = 3.0, 2.0
    overrides = ["trainer.max_steps=20", "simulate.step_s=1", f"checkpoint.every_s={every_s}"]
    run = prepare(settings_of(prepared_text, *overrides), tmp_path, Silent())
    monkeypatch.setattr(
        VirtualDisk, "write_beside", lambda _, write: run.time.at(run.time.now + write_s, write)
    )
    assert run.execute().status == "finished"
    *written_s, _last = (row["t_s"] for row in rows(tmp_path, "checkpoint"))
    assert min(b - a for a, b in itertools.pairwise(written_s)) > write_s + every_s - 0.01
