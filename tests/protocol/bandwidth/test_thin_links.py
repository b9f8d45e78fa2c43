"""Runs in virtual time with default settings, whose small model stands in for one of 1B."""

import re

import pytest

from dd_lightning.records import read_tape
from tests.integration.test_replay import replayed
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.virtual,
    pytest.mark.filterwarnings("ignore:The dirpath has changed"),
]
# A fragment in 4 bits is due every second, which needs 690 Mbit/s.
RUN = """algorithm=auto algorithm.fragments=6 algorithm.sync_every=12 learners=3
simulate.parameters=1e9 simulate.step_s=0.5 simulate.syncer_cores=64 task.module.gpt.depth=1
checkpoint.every_s=20 evaluate.every_s=1e6 chaos.min_left_s=0 network=home
network.links.default.loss=0
network.links.default.up_mbit_s=1e4 network.links.default.down_mbit_s=1e4
+network.links.home_1-cloud.up_mbit_s=120 +network.links.home_1-cloud.down_mbit_s=480
+network.links.home_2-cloud.up_mbit_s=480 +network.links.home_2-cloud.down_mbit_s=140"""


def rows_of(folder, event):
    return [row for row in read_tape(folder / "tape.jsonl") if row["event"] == event]


def test_thin_links_are_merged_and_the_run_is_replayed_bit_for_bit(simulate, capsys):
    folder, summary = simulate(*RUN.split(), "trainer.max_steps=96")
    chosen = {row["learner"]: (row["up_bits"], row["down_bits"]) for row in rows_of(folder, "link")}
    assert chosen == {"1": (1, 2), "2": (2, 1)}
    assert all(
        one["tokens_merged"] > 0.55 * one["tokens"] for one in summary["per_learner"].values()
    )
    assert len(rows_of(folder, "join")) == 3  # no download has failed its checksum
    code, result = replayed(capsys, folder)
    assert code == 0, result


def test_tcps_slow_start_neither_keeps_a_thin_link_late_nor_makes_a_good_one_thin(tmp_path):
    more = "simulate.step_s=0.25 simulate.syncer_cores=64 trainer.max_steps=150"
    links = [(5000, 5000), (500, 500)]
    run = play(settings_of(links, more, tcp="cubic", rtts_ms=[20, 100]), tmp_path)
    assert {row["learner"] for row in run.events("link")} == {"1"}
    assert sum("1" in row["contributors"] for row in run.events("merge")[60:140]) >= 60


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "settings",
    [
        "chaos=kill_learner trainer.max_steps=600",  # it downloads weights and optimizer state
        "chaos=kill_syncer",
        "chaos=poison_huge",
        "chaos=partition",
        "chaos=bandwidth_collapse chaos.share=0.3 chaos.seconds=30",
        "chaos=partition trainer.precision=bf16-true",
        "chaos=partition algorithm.apply=rebase simulate.speeds=[1,0.4,1]",
    ],
)
def test_a_thin_link_is_merged_again_after_a_fault(simulate, capsys, settings):
    folder, _ = simulate(
        *RUN.split(), "chaos.at_step=40", "trainer.max_steps=360", *settings.split()
    )
    assert rows_of(folder, "fault")[0]["fired"]
    assert bool(rows_of(folder, "guard")) == ("poison" in settings)
    assert sum("1" in row["contributors"] for row in rows_of(folder, "merge")[-30:]) >= 6
    code, result = replayed(capsys, folder)
    assert code == 0, result


@pytest.mark.slow
def test_all_work_is_merged_although_one_upload_outlasts_all_timeouts(tmp_path):
    """A fragment in 4 bits takes 94 s, and the whole training takes 120 s."""
    run = play(settings_of([(3.8, 38)] * 2, "trainer.max_steps=120"), tmp_path)
    sites = run.summary["per_learner"].values()
    assert [one["tokens_merged"] / one["tokens"] for one in sites] == [1, 1]
    (warning,) = run.events("warning")
    assert "not expected to beat one site alone" in warning["text"]


@pytest.mark.slow
def test_the_advice_for_a_link_whose_upload_takes_many_rounds_works(tmp_path):
    links = [FAST, (4, 50)]
    first = play(settings_of(links, "trainer.max_steps=240"), tmp_path / "first")
    warnings = " ".join(row["text"] for row in first.events("warning"))
    (advice,) = set(re.findall(r"algorithm\.sync_every=\d+", warnings))
    second = play(settings_of(links, f"trainer.max_steps=1000 {advice}"), tmp_path / "second")
    thin = second.summary["per_learner"]["1"]
    assert thin["tokens_merged"] > thin["tokens"] / 2


@pytest.mark.slow
def test_slow_machines_are_not_blamed_on_their_links(tmp_path):
    speeds = "simulate.speeds=[1,0.3,0.3,0.1] simulate.parameters=null trainer.max_steps=240"
    run = play(settings_of([FAST] * 4, speeds), tmp_path)
    assert not [row for row in run.events("warning") if "bandwidth" in row["text"]]


def test_latency_alone_does_not_make_the_link_of_a_model_with_tiny_fragments_thin(simulate):
    words = """algorithm=auto algorithm.fragments=12 algorithm.sync_every=12 trainer.max_steps=12
    network.rtt_ms=200 simulate.step_s=0.05 task.module.gpt.width=16 task.module.gpt.depth=1"""
    folder, _ = simulate(*words.split())
    assert rows_of(folder, "link") == []
