"""A learner's pace is outdated for a few steps after its speed has changed."""

import pytest

from tests.fleet_learner import Spec
from tests.support.fleet_clock import ClockFleet

pytestmark = pytest.mark.property


@pytest.mark.parametrize("start", [2, 3, 4, 5])
def test_a_slow_learner_that_speeds_up_does_not_cut_off_the_end_of_the_schedule(start):
    slow, fast = Spec(0, 0.5, 30, latency=0.002), Spec(start, 0.03, 30, latency=0.002)
    algorithm = {"preset": "auto", "codec": "none", "fragments": 2, "sync_every": 4}
    fleet = ClockFleet([slow, fast], algorithm=algorithm | {"min_learners": 1})
    fleet.at(start + 0.2, lambda _: setattr(slow, "step_s", 0.03))
    assert [position for _, position, _ in fleet.run().lives[1].course[-3:]] == [28, 29, 30]
