"""A small model stands in for a large one: its bytes and times against sums done by hand."""

from __future__ import annotations

import pytest

from dd_lightning.lab.network.link import BITS_PER_BYTE
from tests.support.stand_in_runs import FAST, play, settings_of

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
WEIGHTS, INT4 = 4e9, 1e9 * (0.5 + 4 / 256)  # bytes of the whole model


def seconds(num_bytes: float, mbit_s: float) -> float:
    return num_bytes * BITS_PER_BYTE / 1e6 / mbit_s


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    settings = settings_of([FAST, (1000, 1000)], "trainer.max_steps=16", own=12)
    return play(settings, tmp_path_factory.mktemp("run"))


def test_learners_begin_together_when_the_large_weights_have_reached_the_last(run):
    assert run.began_s["0"] == pytest.approx(run.began_s["1"], abs=0.01)
    assert run.began_s["0"] == pytest.approx(seconds(WEIGHTS, 1e4) + seconds(WEIGHTS, 1e3), abs=1)


def test_every_upload_is_an_equal_fragment_of_the_large_model(run):
    uploads = sum(row["learner"] == "1" for row in run.events("contribution"))
    far = run.summary["per_learner"]["1"]
    assert far["wire_bytes"]["up"] == pytest.approx(uploads * INT4 / 12, rel=0.001)
    assert far["rho"] == pytest.approx(0.01 + seconds(INT4 / 12, 1000), rel=0.02)


def test_the_uploader_of_the_first_weights_does_not_download_them(run):
    first, second = (one["wire_bytes"]["down"] for one in run.summary["per_learner"].values())
    assert second - first == pytest.approx(WEIGHTS, rel=0.05)


@pytest.mark.parametrize("own", [0, 2])
def test_a_learner_downloads_only_the_fragments_in_which_its_first_weights_differ(own, tmp_path):
    found = play(settings_of([FAST, (200, 200)], "trainer.max_steps=2", own=own), tmp_path)
    expected_s = seconds(WEIGHTS, 1e4) + seconds(own * WEIGHTS / 12, 200)
    assert found.began_s["1"] == pytest.approx(expected_s, abs=1)
    assert len(found.events("join")) == 2  # no checksum has failed


@pytest.mark.parametrize("rtt_ms", [600, 1200])
def test_a_learner_joins_over_a_satellite(rtt_ms, tmp_path):
    found = play(settings_of([FAST], "trainer.max_steps=4", rtts_ms=[rtt_ms]), tmp_path)
    assert len(found.events("join")) == 1 and found.events("merge")


def test_merges_and_waits_are_those_of_the_large_model(run):
    assert min(row["merge_s"] for row in run.events("merge")) > 0.02
    assert any("raised to 60 s" in row["text"] for row in run.events("note"))


def test_all_links_share_the_syncers_line_and_too_few_fragments_are_named(tmp_path):
    more = "trainer.max_steps=2 algorithm.fragments=24 algorithm.sync_every=24"
    found = play(settings_of([FAST] * 3, more, own=12, syncer_mbit_s=4000), tmp_path)
    # one upload, then two downloads
    assert found.began_s["0"] == pytest.approx(3 * seconds(WEIGHTS, 4000), rel=0.05)
    assert any("only 12 of 24 fragments" in line for line in found.said)


def test_the_data_parallel_baseline_reduces_the_large_gradient(tmp_path):
    settings = settings_of([(1000, 1000)] * 2, "trainer.max_steps=2 algorithm=data_parallel")
    summary = play(settings, tmp_path).summary
    assert summary["bytes"]["up"] == pytest.approx(2 * 2 * WEIGHTS, rel=0.01)
    assert summary["seconds"] > 2 * seconds(WEIGHTS, 1000)


@pytest.mark.slow
def test_a_learner_need_not_wait_for_the_others(tmp_path):
    more = "trainer.max_steps=20 simulate.start=when_ready"
    settings = settings_of([FAST, (4000, 4000)], more, own=12)
    began_s = play(settings, tmp_path).began_s
    assert began_s["1"] - began_s["0"] == pytest.approx(seconds(WEIGHTS, 4000), abs=1)


@pytest.mark.slow
def test_first_weights_and_optimizer_state_avoid_the_thin_uplink(tmp_path):
    more = "trainer.max_steps=70 simulate.joins={1:5,2:90}"
    found = play(settings_of([(100, 10_000), FAST, FAST], more), tmp_path)
    assert found.began_s["1"] < seconds(WEIGHTS, 100) / 4
    assert [(row["donor"], row["outcome"]) for row in found.events("donation")] == [("1", "loaded")]
    # the weights, and AdamW's two moments
    assert 3 < (found.began_s["2"] - 90) / seconds(WEIGHTS, 10_000) < 4.5


@pytest.mark.slow
def test_first_weights_travel_once_over_links_that_need_minutes_for_a_fragment(tmp_path):
    found = play(settings_of([(20, 20)] * 2, "trainer.max_steps=2", own=12), tmp_path)
    assert found.began_s["0"] == pytest.approx(2 * seconds(WEIGHTS, 20), rel=0.1)
