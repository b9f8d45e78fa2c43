"""A connected learner trains until the budget is merged, however little of its work counts."""

import pytest

from tests.fleet_learner import Spec
from tests.support.fleet_clock import ClockFleet

pytestmark = pytest.mark.property


@pytest.mark.parametrize("budget", [40, 60, 100])
def test_the_budget_is_met_although_most_steps_are_overwritten(budget):
    spec, algorithm = Spec(steps=100_000, tokens=4, latency=2.0), {"fragments": 2, "sync_every": 4}
    fleet = ClockFleet([spec], algorithm=algorithm, budget_tokens=budget).run()
    assert fleet.done.status == "finished" and fleet.core.run.tokens_merged >= budget
