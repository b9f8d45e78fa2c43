"""A faulty learner is named, reloads, and is kept out; high losses are told apart from noise."""

from __future__ import annotations

import math
import random
import re

import pytest

from dd_lightning.protocol.actions import MergeResult
from dd_lightning.protocol.messages import Progress
from dd_lightning.records import summarize
from tests.fleet import Fleet, MessageFault
from tests.fleet_learner import Spec
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


class Faulty(Fleet):
    """Two learners; the weights of learner 1 become huge at these times, and those are refused."""

    def __init__(self, *times, steps=70, specs=None, **algorithm):
        specs = specs or [Spec(steps=steps, latency=0.1) for _ in range(2)]
        super().__init__(specs, algorithm={"fragments": 2, "sync_every": 4, **algorithm})
        for time in times:
            self.at(time, self.spoil)

    def spoil(self, _):
        self.current["1"].may_fail = True
        for value in self.current["1"].toy.theta:
            value.fill_(1e6)

    def merge(self, action):
        huge = {one.learner: "norm" for one in action.contributions if self.decoded(one) > 1e3}
        self.merge_log.append((self.now, action))
        if used := [one for one in action.contributions if one.learner not in huge]:
            self.move(action, used)
        self.core.merged(action, MergeResult("d", None, 0.0, rejected=(*huge.items(),)), self.now)


@pytest.mark.parametrize("lost", ["", "Verdict", "Progress", "Applied", "connection"])
@pytest.mark.parametrize("algorithm", [{}, {"apply": "rebase"}, {"quorum": 2, "wait": "overlap"}])
def test_one_fault_costs_one_reload_whatever_is_lost(lost, algorithm):
    fleet = Faulty(20, **algorithm).run(20)
    fleet.message_faults.append(MessageFault(lost, "lose", 2))
    while lost == "connection" and not fleet.current["1"].core.reloading:
        fleet.advance(0.05)
    if lost == "connection":
        fleet.cut("1", 2)
    fleet.run().finish()
    assert sum(text.startswith("learner 1 is refused") for text in fleet.warnings) == 1
    assert len(fleet.events("guard")) == fleet.current["1"].core.reloads == 1
    assert fleet.core.run.health.is_sound("1") and not fleet.core.run.notices.problems


def test_after_three_faults_in_a_row_the_process_is_kept_out_and_a_new_one_may_try():
    fleet = Faulty(10, 35, 60, steps=90).run(70)
    assert "kept out after 3 faults" in fleet.current["1"].failed
    status = fleet.core.status(fleet.now)
    assert status["learners"]["1"]["kept_out"] and "learner 1 is kept out" in status["problems"][0]
    assert summarize(fleet.tape)["guard"] == {"1": {"reloads": 2, "kept_out": True}}
    life = fleet.start("1", fleet.now, 70)
    fleet.run().finish()
    assert all(fleet.core.run.tokens.accounts[life.incarnation].merged)


def test_nobody_is_kept_out_for_large_updates_at_a_step_that_the_others_have_not_reached():
    specs = [Spec(steps=60, step_s=4.0, latency=0.1), Spec(steps=240, latency=0.1)]
    fleet = Faulty(*range(10, 160), specs=specs, clock="own").run(160)
    first, *relapses, last = fleet.events("guard")
    assert len(relapses) > 2 and not any(row["kept_out"] for row in relapses)
    assert last["kept_out"] and last["t_s"] >= 4.0 * (first["step"] + 20)


def test_rare_faults_are_forgiven():
    fleet = Faulty(10, 60, 110, steps=130).run()
    assert [row["kept_out"] for row in fleet.events("guard")] == [False] * 3


def test_a_learner_that_goes_wrong_in_its_last_step_leaves_with_the_global_weights():
    fleet = Faulty(20, steps=20).run()
    fleet.finish()
    core = fleet.current["1"].core
    assert core.reloads == 1 and len(core.came_last) == 2 and fleet.now < 40


def test_after_a_deferral_rounds_wait_for_a_second_learner():
    core = ScriptedCore(learners=2, grace_rule="none").started("0", "1").opened(1)
    core.reject = {"0": "deferred"}
    core.receive("0", core.contribution("0", 1), payload="x")
    core.advance(0.1)
    assert core.opened(2).events("round_open")[-1]["quorum"] == 2
    assert not core.core.run.notices.refusals and not core.warnings


def watched(*curves):
    """The status after 400 steps with these losses."""
    names = [str(index) for index in range(len(curves))]
    core = ScriptedCore(learners=len(names)).started(*names)
    for step in range(20, 401, 20):
        for name, curve in zip(names, curves, strict=True):
            losses = tuple(map(curve, range(step - 20, step)))
            core.receive(name, Progress(generation=1, step=step, odometer=10 * step, losses=losses))
    return core.core.status(core.now)


def falls(step):
    return 0.7 + 2 * math.exp(-step / 30)


def jumps(to, until=math.inf):
    return lambda step: to if 200 <= step < until else falls(step)


def test_one_high_loss_names_its_learner():
    status = watched(falls, jumps(4.5))
    (problem,) = status["problems"]
    assert problem.startswith("the loss of learner 1 has risen from 0.70") and not status["ruined"]
    assert [row["loss_high"] for row in status["learners"].values()] == [False, True]


@pytest.mark.parametrize("loss", [2.7, 1590.0, math.nan])
def test_the_run_is_ruined_while_all_losses_stay_high(loss):
    status = watched(jumps(loss), jumps(loss))
    assert status["problems"] == [status["ruined"]]
    assert 160 <= int(re.search(r"--to-step (\d+)", status["ruined"])[1]) < 200
    assert not watched(jumps(loss, until=300), jumps(loss, until=300))["problems"]


def test_spikes_noise_hard_data_and_a_loss_that_rises_by_nature_are_not_warned_of():
    noise = random.Random(0)
    curves = [
        jumps(50, until=230),
        lambda step: noise.gauss(0, 1),
        lambda step: 0.7 + step / 100,
        lambda step: 1e-4 * step if step > 100 else falls(step) - 0.7,
    ]
    assert not any(watched(curve, curve)["warnings"] for curve in curves)
    assert not watched(falls, lambda step: 5 * falls(step))["warnings"]
