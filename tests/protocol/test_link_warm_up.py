"""Learners with thin links get their full say only after the first part of a run."""

import pytest

from dd_lightning.protocol import automatic
from dd_lightning.protocol.link_warm_up import weight_at
from tests.protocol.test_links import GOOD, fleet_of

pytestmark = pytest.mark.property
THIN = (3.0, 3.0)


def warm_ups(*links, **algorithm):
    """Return the warm-up of each merge that has one, by the run's step."""
    rows = fleet_of(*links, size=4, **algorithm).run().events("merge")
    return {row["progress"]: row["warm_up"] for row in rows if row["warm_up"]}


@pytest.mark.parametrize(("max_steps", "length"), [(720, 240), (100_000, 384), (None, 384)])
def test_it_takes_16_merges_of_each_fragment_or_a_third_of_the_run(max_steps, length):
    weights = [weight_at(step, 24, max_steps) for step in (0, length // 2, length, 2 * length)]
    assert weights == pytest.approx([0.01, 1 / 8, 1, 1])


def test_the_automatic_gain_counts_a_thin_link_as_a_fraction_of_a_learner():
    found = warm_ups(GOOD, THIN, outer={"lr": 0.573, "momentum": 0.5})
    assert 30 < max(found) < 40
    for one in found.values():
        gain = automatic.gain_for(0.5, 1 + one["weight"]) / automatic.gain_for(0.5, 2)
        assert list(one["learners"]) == ["1"] and one["gain"] == pytest.approx(gain)


def test_the_users_own_outer_learning_rate_stays():
    found = warm_ups(GOOD, THIN, outer={"lr": 0.4, "momentum": 0.5})
    assert {one["gain"] for one in found.values()} == {1}


@pytest.mark.parametrize("link", [GOOD, THIN])
def test_equal_links_have_no_warm_up_once_they_are_measured(link):
    assert max(warm_ups(link, link), default=0) < 16


@pytest.mark.parametrize("learners", [1, 2, 4, 64])
def test_every_automatic_rate_is_recognized_despite_its_rounding(learners):
    for steps in (None, *(int(1.1**power) for power in range(170))):
        chosen = automatic.decide({"outer": {}}, automatic.NAMES, steps, learners)
        outer = automatic.with_values({"outer": {}}, chosen)["outer"]
        assert automatic.has_automatic_gain(outer, learners)
