"""The summary that is kept while a run lasts is that of its whole tape, which it reads once."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dd_lightning.records import running_summary, summarize
from dd_lightning.records.running_summary import RunningSummary
from dd_lightning.records.summary import RunReader
from tests.fleet_tapes import fleet_tape

pytestmark = pytest.mark.unit
EVENTS = fleet_tape()
HALF = len(EVENTS) // 2


def append(folder: Path, events: list[dict], more: str = "") -> None:
    (folder / "syncer").mkdir(exist_ok=True)
    with open(folder / "tape.jsonl", "a") as tape:
        tape.write("".join(json.dumps(event) + "\n" for event in events) + more)


def finished(following: RunningSummary, folder: Path) -> dict:
    following.stop()
    return running_summary.read_results(folder).reader.summary()


@pytest.fixture(autouse=True)
def always_saved(monkeypatch) -> None:
    monkeypatch.setattr("dd_lightning.records.follower.LEAST_SAVED_BYTES", 0)


def test_a_later_start_reads_only_what_is_new(tmp_path, monkeypatch) -> None:
    expected = summarize(EVENTS)
    append(tmp_path, EVENTS[:HALF])
    assert finished(RunningSummary(tmp_path), tmp_path) == summarize(
        EVENTS[:HALF]
    )  # it has no ledgers
    fed, feed = [], RunReader.feed
    monkeypatch.setattr(RunReader, "feed", lambda self, one: (fed.append(one), feed(self, one)))
    following = RunningSummary(tmp_path)
    append(tmp_path, EVENTS[HALF:], '{"event": "half a li')
    assert finished(following, tmp_path) == expected and len(fed) == len(EVENTS) - HALF


@pytest.mark.parametrize("change", ["another tape", "damaged"])
def test_a_state_that_does_not_fit_is_not_used(tmp_path, change) -> None:
    append(tmp_path, fleet_tape(seed=1)[:HALF] if change == "another tape" else EVENTS[:HALF])
    finished(RunningSummary(tmp_path), tmp_path)
    if change == "damaged":
        state = tmp_path / running_summary.STATE
        state.write_text(state.read_text().replace('"sizes"', '"other"'))
    (tmp_path / "tape.jsonl").unlink()
    append(tmp_path, EVENTS)
    assert finished(RunningSummary(tmp_path), tmp_path) == summarize(EVENTS)


def test_a_line_that_is_no_event_is_left_out(tmp_path) -> None:
    append(tmp_path, EVENTS[:HALF], "rubbish\n")
    append(tmp_path, EVENTS[HALF:])
    assert finished(RunningSummary(tmp_path), tmp_path) == summarize(EVENTS)
