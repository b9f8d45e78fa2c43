"""Who computes and sends when, from a record of steps and a tape whose figures are known."""

from __future__ import annotations

import json

import pytest

from dd_lightning.experiment.run_files import SPANS
from dd_lightning.lab.report.measures import StudyRun
from dd_lightning.lab.report.study_report import read_work
from dd_lightning.lab.simulate.learner import record_step
from dd_lightning.records.tape import FIELDS

pytestmark = pytest.mark.unit
NETWORK = {
    "name": "two",
    "regions": ["here", "there"],
    "syncer_region": "here",
    "learner_regions": ["there"],
    "links": {"there-here": {"rtt_ms": 100, "mbit_s": 8}},
    "bandwidth_scale": 1.0,
    "outages": [],
    "assumed": [],
    "source": "",
}


@pytest.fixture
def run(tmp_path):
    """Of two learners whose median steps take 0.2 and 0.3 s."""
    learners = {"0": {"step_seconds_p50": 0.2}, "1": {"step_seconds_p50": 0.3}}
    return StudyRun({"per_learner": learners}, folder=tmp_path, config={"network": NETWORK})


def write(run, event):
    (run.folder / "tape.jsonl").write_text(
        json.dumps(dict.fromkeys(FIELDS[event["event"]]) | event) + "\n"
    )


def test_a_contribution_is_on_its_way_for_half_a_round_trip_and_its_bytes(run):
    for name in "01":
        folder = run.folder / "learners" / name
        folder.mkdir(parents=True)
        for began_s in (1.0, 1.5):
            record_step(folder, began_s, began_s + 0.25)
    write(run, {"event": "contribution", "t_s": 3.0, "learner": "1", "bytes": 100_000})
    computing, sending = read_work(run)
    assert computing["1"] == [(1.0, 0.25), (1.5, 0.25)]
    # 0.05 s of delay and 0.8 Mbit at 8 Mbit/s
    assert sending == {"0": [], "1": [pytest.approx((3.0 - 0.05 - 0.1, 0.05 + 0.1))]}


def test_members_compute_then_the_all_reduce_sends_for_all(run):
    step = {"event": "all_reduce", "t_s": 2.0, "compute_s": 0.3, "reduce_s": 0.5}
    write(run, {**step, "members": ["0", "1"]})
    computing, sending = read_work(run)
    for name, step_s in (("0", 0.2), ("1", 0.3)):
        assert computing[name] == [pytest.approx((1.2, step_s))]
        assert sending[name] == [pytest.approx((1.5, 0.5))]


def test_a_run_without_a_record_says_which_setting_makes_one(run):
    write(run, {"event": "warning", "t_s": 0.0, "text": ""})
    with pytest.raises(ValueError, match=r"virtual_steps.csv is missing.*launcher.step_log=true"):
        read_work(run)
    assert SPANS == "virtual_steps.csv"
