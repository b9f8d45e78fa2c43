"""Failures at a run's beginning and end change nothing that is trained."""

import re
from functools import partial

import pytest
import torch

from dd_lightning.protocol.messages import Join
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.fleet import Fleet
from tests.fleet_learner import Spec
from tests.scripted_core import TENSORS, ScriptedCore
from tests.support.fleet_clock import ClockFleet
from tests.support.fleet_unequal import Unequal

pytestmark = pytest.mark.unit
JOIN = {"number": 1, "tensors": TENSORS}
LARGE = (1000, 1.0)
TINY = (10, 1.0)


@pytest.mark.parametrize(("kind", "clock"), [(ClockFleet, "run"), (Fleet, "own")])
@pytest.mark.parametrize("from_step", [0, 40])
def test_a_learner_that_is_restarted_after_the_end_trains_nothing(kind, clock, from_step):
    def final_weights(restarts_s):
        algorithm = {"fragments": 2, "sync_every": 8, "clock": clock}
        fleet = kind([Spec(steps=60), Spec(steps=60)], algorithm=algorithm, timeouts={"stay": 90})
        for at_s in restarts_s:
            fleet.at(at_s, partial(fleet.start, "0", step0=from_step))
        fleet.run(1000)
        assert fleet.done.status == "finished"
        assert len(fleet.lives) == 2 + len(restarts_s)
        assert all(life.ended for life in fleet.lives)
        return torch.cat(fleet.theta)

    assert torch.equal(final_weights([100.0, 130.0]), final_weights([]))


@pytest.mark.parametrize("first", ["0", "1", "2"])
def test_a_planned_site_has_the_same_data_whoever_comes_first(first):
    """The syncer may crash before any checkpoint has the slots."""
    names = {"0": "tokyo", "1": "berlin", "2": "added"}
    scripted = ScriptedCore(2, {"planned": ["tokyo", "berlin"]}, max_learners=3)
    scripted.core = SyncerCore(scripted.config, run_id="r", epoch=2)
    for number in sorted(names, key=lambda number: number != first):
        scripted.receive(number, Join(**JOIN, learner=names[number], incarnation=number))
    slots = {row["learner"]: row["data_slot"] for row in scripted.events("join")}
    assert slots == {"tokyo": 0, "berlin": 1, "added": 2}


def test_the_end_waits_for_a_site_that_has_trained_through_a_crash():
    """The syncer has only its first checkpoint, so the tiny site uses up the schedule."""
    run = Unequal([TINY, LARGE], steps=200)
    run.plan_event(100, "take_over", 5, 0, 400)
    run.plan_event(100, "replace_machine", 0, 5)
    run.run()
    undisturbed = Unequal([TINY, LARGE], steps=200).run()
    assert run.syncer.done.status == "finished"
    assert run.tokens_of(1) >= 0.9 * undisturbed.tokens_of(1)


@pytest.mark.parametrize("latency", [0.05, 1.5, 2.5])
def test_one_of_two_equal_learners_is_enough_however_much_the_merges_overwrite(latency):
    def run_of_two(leaves_s=None):
        algorithm = {"fragments": 2, "sync_every": 8, "apply": "overwrite"}
        fleet = ClockFleet([Spec(steps=400, latency=latency)] * 2, algorithm=algorithm)
        if leaves_s:
            fleet.at(leaves_s, lambda now: fleet.current["1"].goodbye(now))
        return fleet.run()

    fleet = run_of_two(leaves_s=30)
    assert fleet.done.status == "finished"
    (expected,) = re.findall(r"of the expected ([\d,]+)", str(fleet.events("note")))
    undisturbed = run_of_two().core.run.tokens_merged
    assert int(expected.replace(",", "")) == pytest.approx(undisturbed, rel=0.1)
