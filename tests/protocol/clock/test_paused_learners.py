"""Equal learners each make all their steps, although they validate, save and load in turns."""

import random

import pytest

from tests.draws import each_seed
from tests.fleet_learner import BOUNDARY, Spec
from tests.support.fleet_clock import ClockFleet, FollowingLife

pytestmark = pytest.mark.property
STEPS, H = 150, 12
ALGORITHM = {"fragments": 2, "sync_every": H, "apply": "auto", "min_learners": 1}


def pausing_fleet(specs, pauses, is_declared=True):
    """`pauses` maps a learner to pairs: after how many of its own steps, and for how many seconds.

    A validation is declared to the syncer, whereas a loader that starts its workers is not.
    """

    class PausingLife(FollowingLife):
        def next_step(self, now):
            due = [seconds for every, seconds in pauses[self.name] if self.steps % every == 0]
            if not (self.steps and due and self.position < self.spec.steps):
                return super().next_step(now)
            if is_declared:
                self.paused_until = now + sum(due)
                return super().next_step(now)
            self.fleet.at(now + sum(due), super().next_step, BOUNDARY)

    fleet = ClockFleet(specs, algorithm=ALGORITHM)
    fleet.life = PausingLife
    return fleet


def spec(**options):
    return Spec(**{"step_s": 1.0, "steps": STEPS, "latency": 0.05} | options)


def assert_all_made_their_steps(fleet):
    for life in fleet.lives:
        positions = [position for _, position, _ in life.course]
        assert positions == list(range(positions[0], STEPS + 1)), life.name
        assert life.together
    assert fleet.lives[0].steps == STEPS


@pytest.mark.parametrize(
    ("starts", "pause_s", "is_declared"),
    [([10], 12, True), ([10], 12, False), ([8, 16], 12, True), ([10], 400, True)],
)
def test_equal_learners_skip_and_repeat_no_step(starts, pause_s, is_declared):
    specs = [spec(start=start) for start in [0, *starts]]
    pauses = {name: [(25, pause_s)] for name in "012"}
    fleet = pausing_fleet(specs, pauses, is_declared).run()
    assert_all_made_their_steps(fleet)
    assert fleet.events("warning") == []


@each_seed(quick=1, slow=30, once_failed=[1799428395])
def test_drawn_pauses(seed):
    draw = random.Random(seed)
    specs = [spec(), *(spec(start=draw.uniform(0, 25)) for _ in range(draw.randint(1, 3)))]
    validation = (draw.randint(10, 60), draw.uniform(3, 20))
    saving = (draw.randint(10, 60), draw.uniform(0, 8))
    pauses = {name: [validation, saving] for name in "0123"}
    assert_all_made_their_steps(pausing_fleet(specs, pauses, draw.random() < 0.5).run())


@pytest.mark.parametrize("step_s", [1.3, 3.0])
def test_a_slow_learner_holds_nobody_back(step_s):
    pauses = {name: [(25, 12)] for name in "01"}
    alone = pausing_fleet([spec()], pauses).run()
    fleet = pausing_fleet([spec(), spec(step_s=step_s)], pauses).run()
    assert fleet.lives[0].steps == STEPS
    # The slow one may be in a pause at the end, and makes one more step after it.
    assert fleet.last_merge_s <= alone.last_merge_s + H // 3 + 12 + step_s


@pytest.mark.parametrize("start", [0, 10])
def test_a_learner_that_pauses_alone_is_a_slow_learner(start):
    alone = pausing_fleet([spec()], {"0": []}).run()
    fleet = pausing_fleet([spec(), spec(start=start)], {"0": [(40, 20)], "1": []}).run()
    assert fleet.lives[0].steps <= STEPS - 2 * 20 + H // 3  # it skips both of its pauses
    assert fleet.last_merge_s <= alone.last_merge_s + H
