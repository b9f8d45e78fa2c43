"""Weights of contributions and the paper's grace window: known values."""

from __future__ import annotations

import pytest

from dd_lightning.algorithm import contribution_weight, token_weight
from dd_lightning.algorithm.grace import GraceEstimator

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("tokens", "steps", "weight"),
    [(100, 10, 1000.0), (10, 1, 100.0), (10, 2, 50.0), (0, 3, 0.0), (7, 0, 0.0), (1, 3, 1 / 3)],
)
def test_token_weight_is_quantity_times_quality(tokens, steps, weight):
    assert token_weight(tokens, steps) == weight


def test_contribution_weight_is_capped_only_beyond_two_horizons():
    assert contribution_weight(480, 48, sync_every=24) == token_weight(480, 48)
    assert contribution_weight(300, 30, sync_every=24) == token_weight(300, 30)
    assert contribution_weight(960, 96, sync_every=24) == token_weight(960, 96) / 2
    # ten times longer away at the same speed does not weigh more than two horizons do
    assert contribution_weight(4800, 480, 24) == pytest.approx(contribution_weight(480, 48, 24))
    assert contribution_weight(5, 0, 24) == 0.0


def test_uniform_weights_count_who_contributes_and_nothing_else():
    assert [contribution_weight(tokens, 3, 8, "uniform") for tokens in (1, 80, 10_000)] == [1.0] * 3
    assert contribution_weight(960, 96, 24, "uniform") == 1.0  # also beyond two horizons
    assert contribution_weight(0, 3, 8, "uniform") == contribution_weight(3, 0, 8, "uniform") == 0.0


@pytest.mark.parametrize(
    ("overlap", "quorum_s", "sync_s", "safety", "cap_steps", "seconds"),
    [
        (2, 0.5, 0.5, 0.8, 1.0, 0.8),
        (2, 2.0, 0.5, 0.8, 1.0, 0.0),  # no slack left
        (9, 0.0, 0.0, 0.8, 1.0, 1.0),  # the cap
        (9, 0.0, 0.0, 0.8, 3.0, 3.0),
        (2, 0.5, 0.5, 0.5, 1.0, 0.5),
        (0, 0.0, 0.0, 0.8, 1.0, 0.0),
        (2, 0.0, 0.0, 0.8, 0.0, 0.0),
    ],
)
def test_the_paper_s_grace_window(overlap, quorum_s, sync_s, safety, cap_steps, seconds):
    grace = GraceEstimator("paper", safety, overlap, cap_steps)
    grace.quorum.add(quorum_s)
    grace.sync.add(sync_s)
    assert grace.window(1.0, 1.0, []) == pytest.approx(seconds, abs=1e-12)


@pytest.mark.parametrize("rule", ["proportional", "auto"])
def test_a_token_counts_the_same_in_a_small_batch_as_in_a_large_one(rule):
    large, small, slow = (
        contribution_weight(*one, 24, rule) for one in [(384, 24), (96, 24), (96, 6)]
    )
    assert large == 4 * small == 4 * slow
    assert contribution_weight(3840, 240, 24, rule) == 2 * large  # after a long absence
    assert contribution_weight(5, 0, 24, rule) == contribution_weight(0, 5, 24, rule) == 0.0
