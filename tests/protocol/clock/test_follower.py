"""A learner's position in its schedule, by the syncer's last word."""

import pytest

from dd_lightning.protocol.clock.follower import Follower
from dd_lightning.protocol.messages import Clock

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(("back", "position"), [(False, 50), (True, 41)])
def test_a_learner_that_is_ahead_holds_its_position_unless_it_is_sent_back(back, position):
    follower = Follower()
    follower.take(Clock(generation=1, epoch=1, number=1, step=50, position=40, pace=1, back=back))
    assert follower.position(step=51, before=50, max_steps=100) == position
