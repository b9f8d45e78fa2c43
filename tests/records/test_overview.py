"""The short live view, and the run's step as the axis of all curves."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from dd_lightning.records.live import duration
from dd_lightning.records.overview import TimeLeft, overview, site_line
from dd_lightning.records.run_steps import RunSteps

pytestmark = pytest.mark.unit
LEARNER = {"state": "training", "step": 1_240_000, "loss": 2.5, "tokens_per_s": 2_345_678}
LEARNER |= {"tokens_merged": 90, "tokens_lost": 10, "tokens_pending": 50, "learning_rate": 3e-4}
STATUS = {"state": "running", "progress": 1_240_000, "max_steps": 2_480_000, "step_s": 1.0}
STATUS |= {"validation_loss": 2.25, "learners": {"[b]virginia-us-east-1": LEARNER}}


def lines_of(status):
    out = io.StringIO()
    Console(file=out, width=80).print(overview(status))
    return out.getvalue().strip().splitlines()


def test_eighty_columns_say_how_far_how_good_and_how_long():
    bar, losses, _, learner = lines_of(STATUS)
    assert bar.startswith("step 1,240,000 of 2,480,000") and "50%  14 d 08 h left" in bar
    assert losses == "validation loss 2.2500, training loss 2.500"
    row = "[b]virginia-us-east-1 training 1,240,000 2.500 0.0003 2,345,678 90%"
    assert " ".join(learner.split()) == row
    assert site_line(STATUS, "[b]virginia-us-east-1") == (
        "step 1,240,000 of 2,480,000, loss 2.500, 90% merged, 14 d 08 h left"
    )


def test_a_thin_link_is_shown():
    thin = LEARNER | {"up_bits": 1, "up_share": 0.5, "down_bits": 4, "down_share": 1.0}
    assert lines_of(STATUS | {"learners": {"a": thin}})[-1].endswith("90%  ↑1 bit 50%")


def test_a_budget_counts_tokens_and_an_unknown_length_promises_nothing():
    assert "25 of 100 tokens" in lines_of(STATUS | {"budget_tokens": 100, "tokens_merged": 25})[0]
    assert lines_of(STATUS | {"max_steps": None})[0] == "step 1,240,000"
    assert lines_of({"state": "waiting"}) == ["step 0, waits for learners"]


def test_of_many_learners_those_in_trouble_are_shown():
    learners = dict.fromkeys(map(str, range(99)), LEARNER) | {"99": {"state": "lost"}}
    lines = lines_of(STATUS | {"learners": learners})
    assert len(lines) < 24 and lines[3].split()[:2] == ["99", "lost"] and "84 more" in lines[-1]


@pytest.mark.parametrize("first", [0, 8], ids=["new", "resumed"])
def test_time_left_leaves_out_the_start_up_and_begins_anew_after_a_rollback(first):
    time_left, seen = TimeLeft(), [(0, first), (500, 10), (520, 20), (530, 5), (535, 10)]
    found = [time_left.add_to({"progress": step, "max_steps": 100}, at_s) for at_s, step in seen]
    assert [one["left_s"] for one in found] == pytest.approx([None, None, 160, None, 90])
    assert [*map(duration, (59.6, 7500))] == ["1 min 00 s", "2 h 05 min"]


def test_the_runs_step_never_goes_back_and_places_late_events(monkeypatch):
    monkeypatch.setattr("dd_lightning.records.run_steps.MOST_MARKS", 8)
    steps = RunSteps()
    for second in range(1, 101):
        steps.feed({"event": "merge", "t_s": second, "progress": 2 * second})
    steps.feed({"event": "rollback", "t_s": 100, "from_step": 200, "to_step": 50})
    steps.feed({"event": "learner_stats", "t_s": 110, "progress": 70, "step": 3})
    assert steps.step == 220
    assert steps.of({"event": "evaluation", "t_s": 110, "checkpoint_t_s": 30}) == 60
    assert steps.of({"event": "fault", "t_s": 105}) == 210


def test_machines_that_are_long_gone_do_not_fill_the_table():
    learners = {f"old{n}": {"state": "lost", "silent_s": 100.0 - n} for n in range(40)}
    learners |= {f"new{n}": {"state": "training"} for n in range(20)}
    console = Console(width=80)
    with console.capture() as shown:
        console.print(overview({"learners": learners}))
    assert shown.get().count("new") == 12 and "old39" in shown.get()


def test_no_time_is_promised_after_all_learners_have_stopped_early():
    stopped = {"left_s": 600, "learners": {"a": LEARNER | {"state": "finishing"}}}
    assert "left" not in lines_of(STATUS | stopped)[0]
