"""One log of preemptions and of links reaches the learners and both baselines."""

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.experiment.settings.composing import compose_values
from dd_lightning.experiment.settings.tree import check_settings
from dd_lightning.records import read_tape
from dd_lightning.records.summary import read_summary
from tests.experiment.training.test_task_habits import without_figures  # noqa: F401
from tests.support.constant_task import simulate

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
PREEMPTIONS = (
    "time,component,seconds_down\n900,i-0a,10\n2.1,i-7f,6\n"  # as `goodput --trace` has it
)
STEPS = ("simulate.step_s=0.2", "trainer.max_steps=48")


def log(folder, text):
    (folder / "spot.csv").write_text(text)
    return f"chaos.faults={folder / 'spot.csv'}"


def times_of(run, event, learner):
    rows = read_tape(run / "tape.jsonl")
    return [row["t_s"] for row in rows if row["event"] == event and row["learner"] == learner]


@pytest.mark.parametrize("algorithm", ["auto", "data_parallel_elastic", "data_parallel"])
def test_a_preempted_machine_is_away_for_its_time_under_every_method(tmp_path, algorithm):
    run = simulate(tmp_path, *STEPS, f"algorithm={algorithm}", log(tmp_path, PREEMPTIONS))
    summary = read_summary(run)
    stall_s = 2.0 if algorithm == "data_parallel_elastic" else 0.0
    assert summary["status"] == "finished" and summary["goodput"] < 0.8
    assert times_of(run, "join", "1") == pytest.approx([0.0, 8.1 + stall_s], abs=0.25)
    assert not [row for row in read_tape(run / "tape.jsonl") if row["event"] == "rewind"]
    stayed, away = summary["per_learner"]["0"], summary["per_learner"]["1"]
    assert away["steps"] / stayed["steps"] == pytest.approx(away["tokens"] / stayed["tokens"])


@pytest.mark.parametrize(
    ("words", "learner", "begins_s"),
    [
        ("algorithm=data_parallel simulate.joins={1:3}", "0", 3.0),
        ("algorithm=data_parallel_elastic simulate.joins={1:3}", "0", 0.0),
        ("algorithm=data_parallel_elastic simulate.joins={2:3} algorithm.max_learners=3", "2", 5.0),
    ],
)
def test_only_an_elastic_baseline_begins_without_a_late_machine(tmp_path, words, learner, begins_s):
    run = simulate(tmp_path, *STEPS, *words.split())
    assert times_of(run, "join", learner) == pytest.approx([begins_s], abs=0.25)


def test_a_links_latency_changes_for_a_while(tmp_path):
    text = "kind,target,at_s,seconds,rtt_ms\nlatency,1,2,4,300\n"
    run = simulate(tmp_path, *STEPS, "algorithm=data_parallel", log(tmp_path, text))
    steps = [row for row in read_tape(run / "tape.jsonl") if row["event"] == "all_reduce"]
    during = [row["reduce_s"] for row in steps if 3 < row["t_s"] < 6]
    assert during == pytest.approx([0.3] * 6, abs=0.01)
    assert max(steps[0]["reduce_s"], steps[-1]["reduce_s"]) < 0.01


@pytest.mark.parametrize(
    ("text", "algorithm", "said"),
    [
        ("target,at_s,seconds\n1,2,5\n1,3,1\n", "auto", "to leave at 3 s, when it is not there"),
        ("kind,target,at_s\njoin,1,2\njoin,1,3\n", "auto", "when it is there already"),
        ("target,at_s\n1,2,5\n", "auto", "line 2 has more cells than the header"),
        ("target,when\n1,2\n", "auto", "when"),
        ("target,at_step\n1,2\n", "auto", "Give at_s"),
        ("target,at_s\n7,2\n", "auto", "a learner of the run"),
        ("target,at_s\n1,2\n", "data_parallel", "leaves for good"),
    ],
)
def test_a_log_that_cannot_be_is_refused(tmp_path, text, algorithm, said):
    words = ["mode=simulate", f"algorithm={algorithm}", log(tmp_path, text)]
    with pytest.raises(SettingError, match=said):
        check_settings(compose_values(words))
