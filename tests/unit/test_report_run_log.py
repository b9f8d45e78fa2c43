"""The log's thread: it never holds up the run, its failures end the dashboard only, and
what a second sitting goes on from."""

from __future__ import annotations

import importlib.util
import json
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from dd_lightning.records.loggers import (
    LOGGER_KINDS,
    RunInfo,
    RunLog,
    check_loggers,
    close_logs,
    follow_tape,
)
from dd_lightning.records.points import Point
from dd_lightning.records.utilization import write_mfu
from tests.records.test_running_summary import append
from tests.tapes import Tape

pytestmark = pytest.mark.unit
WAIT_S = 10.0  # far more than a thread needs


class Kept:
    """A writer that keeps what it gets; it opens only when told, as on a slow disk."""

    key = "k1"

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.keys: list[str | None] = []
        self.seen: list[Point] = []
        self.summary: Mapping[str, Any] | None = None
        self.closed = False

    def open(self, info: RunInfo, key: str | None) -> Kept:
        self.gate.wait(WAIT_S)
        self.keys.append(key)
        return self

    def write_points(self, points: Sequence[Point], at_s: float) -> None:
        if any(point.value == -1.0 for point in points):
            raise OSError("disk full")
        self.seen += points

    def write_note(self, event: str, at_s: float, text: str) -> None:
        pass

    def finish(self, summary: Mapping[str, Any], figures: Sequence[Path]) -> None:
        self.summary = summary

    def close(self) -> None:
        self.closed = True

    def values(self, name: str) -> list[float]:
        return [point.value for point in self.seen if point.name == name]


def opened(writer: Kept, folder: Path, *events: Mapping[str, Any], is_open: bool = True) -> RunLog:
    """Add the events to the tape, and follow it."""
    append(folder, events)
    if is_open:
        writer.gate.set()
    return RunLog("kept", writer.open, RunInfo("run", folder, 0.0), offset=0)


def evaluation(number: int, loss: float = 1.0) -> dict[str, Any]:
    fields = {"loss": loss, "metrics": {f"m{number}": 0.0}, "tokens_merged": number}
    return {"event": "evaluation", "t_s": float(number), "file": f"{number}.ckpt", **fields}


def test_close_is_bounded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    writer = Kept()
    stuck = opened(writer, tmp_path, is_open=False)
    stuck.close(0.01)
    assert "the rest is given up" in caplog.text
    writer.gate.set()
    stuck.close(WAIT_S)


def test_a_failing_logger_ends_the_dashboard_only(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    writer = Kept()
    failing = opened(writer, tmp_path, evaluation(1, loss=-1.0))
    failing.close(WAIT_S)
    assert failing.failure == "OSError: disk full"
    assert "logger kept failed and gets nothing more: OSError: disk full" in caplog.text
    assert writer.closed


def test_a_logger_catches_up_after_an_outage_of_its_server(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("dd_lightning.records.loggers.FIRST_RETRY_S", 0.001)
    is_up, has_all = [True, False, False, False, True, True], threading.Event()

    class Away(Kept):
        def write_points(self, points, at_s):
            if not is_up.pop(0):
                raise RuntimeError("503")
            super().write_points(points, at_s)
            if not is_up:
                has_all.set()

    log = opened(writer := Away(), tmp_path, *(evaluation(n, float(n)) for n in (1, 2, 3)))
    assert has_all.wait(WAIT_S) and not writer.closed
    log.close(WAIT_S)
    assert writer.values("validation_loss") == [1, 2, 3] and not log.failure
    assert caplog.text.count("is tried again") == 1


def test_a_second_sitting_goes_on_and_writes_no_evaluation_twice(tmp_path: Path) -> None:
    first = Kept()
    opened(first, tmp_path, evaluation(1)).close(WAIT_S)
    second = Kept()
    log = opened(second, tmp_path, evaluation(1), evaluation(2, loss=2.0))
    log.close(WAIT_S)
    assert (first.keys, second.keys) == ([None], ["k1"]) and log.key == "k1"
    assert second.values("validation_loss") == [2.0]


def test_a_restarted_syncer_counts_on_from_the_tape(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dd_lightning.records.points.LEAST_INTERVAL_S", 0.0)
    tape = Tape()
    tape.stats(2.0, "0", 10, 1000, bytes_up=500)
    tape.stats(4.0, "0", 20, 3000, 2, bytes_up=70)
    opened(Kept(), tmp_path, tape.events[0]).close(WAIT_S)
    writer = Kept()
    writer.gate.set()
    monkeypatch.setitem(LOGGER_KINDS, "kept", writer.open)
    append(tmp_path, tape.events[1:])
    close_logs(follow_tape({"kept": {}}, "run", tmp_path, {}, 0.0), WAIT_S)
    assert writer.values("tokens_per_s") == [1000.0]
    assert writer.values("bytes_up") == [570, 570]  # of the learner, of all


def test_a_learners_mfu_is_shown_beside_its_speed(tmp_path: Path) -> None:
    write_mfu(tmp_path / "learners" / "0", 0.25)
    writer = Kept()
    tape = Tape()
    for step in (1, 5):
        for learner in "01":
            tape.stats(float(step), learner, step, 100 * step)
    opened(writer, tmp_path, *tape.events).close(WAIT_S)
    found = [(p.value, p.step, p.context) for p in writer.seen if p.name == "mfu"]
    assert found == [(0.25, 5, {"learner": "0"})]


def test_evaluations_are_taken_from_the_evaluators_file_while_the_run_lasts(tmp_path: Path) -> None:
    rows = [{"file": "a.ckpt", "loss": 3.0, "metrics": {}, "initial": False, "final": False}]
    rows.append({**rows[0], "file": "b.ckpt", "loss": 2.0})  # the syncer has not said of this one
    (tmp_path / "evaluations.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    writer = Kept()
    saved = {"event": "checkpoint", "t_s": 1.0, "epoch": 1, "file": "a.ckpt", "tokens_merged": 9}
    opened(writer, tmp_path, saved).close(WAIT_S)
    seen = [(point.name, point.value, point.step) for point in writer.seen]
    assert seen == [("validation_loss", 3.0, 9), ("run_seconds", 1.0, 9), ("bytes_sent", 0.0, 9)]


@pytest.mark.parametrize("name", LOGGER_KINDS)
def test_a_missing_package_names_its_extra(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ValueError, match=r"Python 3.13|dd-lightning\[(aim|loggers)\]"):
        check_loggers({name: {}})


@pytest.mark.aim
def test_settings_of_loggers_are_checked_and_completed() -> None:
    assert check_loggers({"aim": {"repo": "/r"}}) == {
        "aim": {"repo": "/r", "experiment": None, "name": None}
    }
    with pytest.raises(ValueError, match=r"logger is 'mlflow'; allowed: aim, tensorboard, wandb"):
        check_loggers({"mlflow": {}})
    with pytest.raises(ValueError, match=r"logger\.wandb\.entity is unknown; allowed: project"):
        check_loggers({"wandb": {"entity": "me"}})
