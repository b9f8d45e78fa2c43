"""Steps of a few milliseconds, beside which a busy machine's delays are long."""

import pytest

from tests.fleet_learner import Spec
from tests.support.fleet_links import LinkFleet

pytestmark = pytest.mark.unit
STEP_S = 0.003
STEPS = 600
ALGORITHM = {"preset": "auto", "fragments": 4, "sync_every": 12}


def fleet_of(step_s=STEP_S, **second):
    near = {"steps": STEPS if step_s == STEP_S else 120, "step_s": step_s, "latency": 0.001}
    return LinkFleet([Spec(**near), Spec(**near | second)], algorithm=ALGORITHM)


def merges_of(fleet):
    return [{held.learner for held in merge.contributions} for _, merge in fleet.merge_log]


@pytest.mark.parametrize("step_s", [STEP_S, 0.02, 0.05])
@pytest.mark.parametrize("latency_s", [0.005, 0.03, 0.05, 0.06])
def test_a_learner_is_merged_at_any_distance(latency_s, step_s):
    """The rounds wait for a near one, and a far one gets a head start. None lies between them."""
    fleet = fleet_of(step_s, latency=latency_s)
    for row in fleet.run().finish()["1"]:
        assert row["merged"] > 0.6 * row["processed"]


def test_a_learner_that_is_delayed_now_and_then_misses_no_round():
    fleet = fleet_of()
    for spell in range(1, 9):
        for at_s, latency_s in ((0.2 * spell, 0.02), (0.2 * spell + 0.05, 0.001)):
            fleet.at(at_s, lambda _, s=latency_s: setattr(fleet.specs["1"], "latency", s))
    fleet.run().finish()
    assert all(learners == {"0", "1"} for learners in merges_of(fleet)[:-4])


def test_the_last_merge_waits_for_a_slow_link_if_that_takes_only_a_moment():
    fleet = fleet_of(transfer=0.15, down=0.0)
    fleet.run().finish()
    assert all("1" in learners for learners in merges_of(fleet)[-4:])
