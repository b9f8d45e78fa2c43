"""Routine events give no warning, and a warning leaves the status with its cause."""

import pytest

from dd_lightning.protocol import messages as msg
from tests.scripted_core import ScriptedCore
from tests.support.fleet_unequal import Unequal

pytestmark = pytest.mark.unit
SITE = (100, 1.0)


def shown(driven):
    return driven.core.status(driven.now)["warnings"]


def report(driven, learner, seconds=1.0, **fields):
    member = driven.member(learner)
    step = member.step + 1
    fields |= {"step": step, "odometer": 10 * step, "step_seconds": (seconds,)}
    driven.receive(member.session, msg.Progress(generation=member.generation, **fields))


@pytest.mark.parametrize(
    ("event", "count"),
    [
        (("cut_link", 0, 3), 0),
        (("restart_syncer", 0, 3), 0),
        (("stop_and_resume", 3, 5), 0),
        (("replace_machine", 0, 2), 1),
        (("replace_machine", 0, 20), 1),
    ],
    ids=str,
)
def test_only_a_kill_gives_a_warning_and_that_ends(event, count):
    run = Unequal([SITE, SITE], steps=120)
    run.plan_event(10, *event)
    syncer = run.run(36).syncer
    assert len(syncer.events("warning")) == count, syncer.warnings
    assert not shown(syncer)


def test_a_learning_rate_that_agrees_again_leaves_the_status():
    driven = ScriptedCore(2).started("0", "1")
    for rate in (0.004, 0.001, 0.004):
        for _ in range(12):
            report(driven, "0", rate=0.001)
            report(driven, "1", rate=rate)
        assert len(shown(driven)) == (rate == 0.004)
    assert len(driven.warnings) == 1


def test_a_remark_ends_with_the_last_process_that_has_made_it():
    driven = ScriptedCore(2).started("0", "1")
    for learner in "01":
        driven.receive(learner, msg.Remark(generation=1, text="its script has a fault"))
    for learner in "01":
        assert len(shown(driven)) == 1
        driven.join(learner, f"new {learner}", incarnation=f"{learner}-b", takeover=True)
    assert not shown(driven)


def test_the_crash_of_a_second_process_does_not_stay_with_a_learner_that_trains():
    driven = ScriptedCore(1).started("0")
    driven.core.run.attendance.explain("0", "crashed", "its id is held by a live learner")
    assert shown(driven)
    driven.advance(3, ("0",), stepping=True)
    assert not shown(driven)


def test_the_learners_of_a_stopped_run_are_not_absent():
    driven = ScriptedCore(1).started("0")
    driven.core.stop("stopped", driven.now)
    driven.core.disconnected("0", driven.now)
    assert not driven.core.status(driven.now)["absent"]


def test_a_stop_before_all_sites_have_come_gives_no_warning():
    run = Unequal([SITE], planned=["1000"]).run(5)
    syncer = run.syncer
    syncer.core.run.attendance.follow_keys(["1000", "added"], run.now)
    run.stop_and_resume(3, 5)
    run.run(20)
    assert "never came: added" in str(syncer.events("note"))
    assert not syncer.events("warning")


@pytest.mark.parametrize("slow_step", range(5))
def test_one_slow_step_does_not_set_a_learners_pace(slow_step):
    driven = ScriptedCore(2)
    for learner in "01":
        driven.join(learner, max_steps=1000, bound=msg.BY_STEPS)
    for position in range(1, 30):
        report(driven, "0", 0.05, position=position)
    for step in range(slow_step + 1):
        driven.now += 2.5
        report(driven, "1", 2.5 if step == slow_step else 0.05, position=step + 1)
    assert {clock.pace for clock in driven.sent("1", msg.Clock)} == {1.0}
