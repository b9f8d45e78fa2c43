"""One run, one clock: learners of any speed follow the run's progress, and end together."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dd_lightning.protocol.messages import Progress
from tests.draws import each_seed
from tests.fleet import Fleet, Spec, of_a_large_model
from tests.fleet_plans import draw_plan, strike
from tests.scripted_core import ScriptedCore
from tests.support.fleet_clock import ClockFleet

pytestmark = pytest.mark.property
STEPS, H = 120, 12
ALGORITHM = {"fragments": 3, "sync_every": H, "apply": "auto"}


def spec(speed=1.0, **options):
    return Spec(**{"step_s": 1 / speed, "steps": STEPS, "latency": 0.05} | options)


def fleet_of(*specs, algorithm=ALGORITHM, **config):
    return ClockFleet(list(specs), algorithm=algorithm, **config)


def assert_exact_account(fleet):
    for rows in fleet.finish().values():
        assert all(row["processed"] == row["merged"] + row["lost"] for row in rows)


@each_seed(quick=3, slow=5)
def test_slower_and_later_learners_follow_the_schedule_and_do_not_delay_the_end(seed):
    r = random.Random(seed)
    base = r.randint(1, 3)
    more = [
        spec(r.uniform(0.1, 1), start=r.choice([0, r.uniform(0, STEPS - 20)]), jitter=0.05)
        for _ in range(r.randint(1, base))
    ]
    fleet = fleet_of(*[spec()] * base, *more)
    for name in map(str, range(base, base + len(more))):
        fate = r.choice([None, "killed", "restarted", "leaves"])

        def befall(now, name=name, fate=fate):
            if fate == "leaves":
                fleet.current[name].goodbye(now)
            elif fate:
                fleet.kill(name, 5.0 if fate == "restarted" else None)

        fleet.at(r.uniform(fleet.specs[name].start + 1, STEPS - 10), befall)
    fleet.run()
    assert_exact_account(fleet)
    assert fleet.last_merge_s <= STEPS + 1 + H
    for life in fleet.lives:
        assert all(abs(own - run) <= H for _, own, run in life.course), life.name
        if life.finished_s is not None:
            assert life.position == STEPS and life.together
    assert [life.steps for life in fleet.lives if int(life.name) < base] == [STEPS] * base
    last = Counter(row["fragment"] for row in fleet.events("merge") if row["last"])
    assert set(last.values()) == {1}


@each_seed(quick=3, slow=12)
def test_any_fleet_ends_with_an_exact_account_whatever_goes_wrong(seed, monkeypatch):
    if seed % 3 == 2:
        of_a_large_model(monkeypatch)
    plan = draw_plan(r := random.Random(seed))
    for one in plan.specs:
        one.steps, one.step_s = 80, 1 / r.uniform(0.1, 1) if r.random() < 0.4 else 1.0
    fleet = ClockFleet(
        plan.specs, seed, algorithm=plan.algorithm | {"wait": "never"}, timeouts={"rejoin": 30.0}
    )
    for fault in plan.faults:
        fleet.at(fault.time, lambda _, fault=fault: strike(fleet, fault))
    assert_exact_account(fleet.run(5000))
    assert all(life.position == 80 for life in fleet.lives if life.finished_s is not None)


def test_equal_learners_are_never_corrected():
    fleet = fleet_of(*[spec(jitter=0.1)] * 3).run()
    assert fleet.counts["Clock"] == 0 and [life.steps for life in fleet.lives] == [STEPS] * 3


@pytest.mark.parametrize("learners", [2, 3])
def test_reports_that_come_in_bunches_do_not_change_the_pace(learners):
    names = list(map(str, range(learners)))
    core = ScriptedCore(learners).started(*names)
    for step in range(20, 200, 20):
        for name in names:
            core.receive(name, Progress(1, step, 10 * step, step_seconds=(1.0,) * 20))
    assert core.core.run.progress == 180


def test_the_last_merge_is_everybodys():
    fleet = fleet_of(spec(steps=122), spec(0.97, steps=122), spec(0.3, steps=122)).run()
    last = {row["fragment"]: row["contributors"] for row in fleet.events("merge")}
    assert last[0] == last[1] == ["0", "1", "2"]
    for life in fleet.lives:
        assert [one.version for one in life.core.fragments] == fleet.core.run.versions


def test_a_fast_learner_with_few_tokens_does_not_shorten_the_run():
    fleet = fleet_of(spec(tokens=100), spec(4, tokens=2, start=3)).run()
    large, small = fleet.lives
    assert large.steps >= STEPS - H // 3 and small.steps > 3 * STEPS
    assert fleet.share_merged("0") > 0.8


@pytest.mark.parametrize("first", [{"step_s": 60}, {"step_s": 0.02, "start": 60}])
def test_a_first_step_is_not_taken_for_the_learners_pace(first):
    fleet = fleet_of(spec(), spec(), spec(**first))

    class Compiling(fleet.life):
        def after_step(self, now, waits):
            self.spec.step_s = 1.0
            super().after_step(now, waits)

    fleet.life = Compiling
    late = fleet.run().lives[2]
    assert late.steps > 50 and all(abs(own - run) <= H for _, own, run in late.course[1:])
    assert [life.steps for life in fleet.lives[:2]] == [STEPS] * 2


def test_a_learner_without_its_syncer_extrapolates():
    fleet = fleet_of(spec(), spec(), spec(0.25))
    fleet.at(30, lambda _: fleet.cut("2", 60))
    assert all(abs(own - run) <= H for _, own, run in fleet.run().lives[2].course)


def test_the_progress_survives_an_outage_of_the_syncer():
    fleet = fleet_of(spec(), spec(), spec(0.25))
    fleet.at(40, lambda _: fleet.kill_syncer(30))
    assert [life.steps for life in fleet.run().lives[:2]] == [STEPS] * 2


@pytest.mark.parametrize("learners", [1, 2, 4])
def test_under_a_budget_the_schedule_is_the_share_that_is_merged(learners):
    budget = 2 * 10 * STEPS
    fleet = fleet_of(*[spec()] * learners, budget_tokens=budget).run()
    assert fleet.core.run.tokens_merged >= budget
    for life in fleet.lives:
        assert life.position >= STEPS - H and life.together
        assert all(abs(own - run) <= H for _, own, run in life.course)
        assert 2 * STEPS / learners <= life.steps <= 2.3 * STEPS / learners + H


def test_at_a_third_of_the_speed_most_tokens_are_merged():
    algorithm = {"fragments": 24, "sync_every": 24, "apply": "auto"}
    specs = [spec(speed, jitter=0.05) for speed in (1, 1, 1 / 3)]
    fleet = fleet_of(*specs, algorithm=algorithm).run()
    assert fleet.share_merged("2") >= 0.8 and not fleet.warnings
    assert fleet.share_merged("0") >= 0.94  # a step of 24 is lost without the slow one too


def test_under_the_own_clock_each_learner_makes_its_steps():
    fleet = fleet_of(spec(), spec(0.8), algorithm=ALGORITHM | {"clock": "own"}).run()
    assert [life.steps for life in fleet.lives] == [STEPS] * 2
    assert fleet.core.run.progress == STEPS


def test_a_learner_that_misses_the_last_merge_is_named_and_not_merged_alone():
    fleet = fleet_of(spec(), spec(), spec())
    fleet.at(STEPS - 8, lambda _: fleet.pause("2", 200))
    assert fleet.run().last_merge_s < STEPS + 100
    assert any("learner 2 was paused or disconnected" in text for text in fleet.warnings)


def test_the_last_merge_of_one_step_waits_for_a_learner_that_still_loads_its_weights():
    fleet = fleet_of(spec(steps=1), spec(steps=1, start=0.01, down=0.2)).run()
    assert fleet.share_merged("1") == 1 and not fleet.warnings


def test_another_length_is_named_at_the_join_and_where_it_is_cut_off():
    joined, cut = fleet_of(spec(steps=20), spec(steps=200)).run().warnings
    assert "learner 1 has max_steps=200, the run has 20" in joined
    assert "learner 1 is stopped at step 80 of 200" in cut


def test_a_learner_with_fewer_steps_does_not_end_the_run():
    fleet = fleet_of(spec(), spec(steps=10, start=1)).run()
    assert fleet.lives[0].steps == STEPS


def test_an_unfinished_run_waits_for_a_queued_learner_which_goes_on_where_it_is():
    fleet = fleet_of(spec(), spec(start=5000), spec(start=1e9), planned=["0", "1", "2"])
    fleet.at(50.5, lambda now: fleet.current["0"].goodbye(now))
    assert fleet.run().lives[1].steps == STEPS - 50
    assert "(step 50). It waits timeouts.queue = 86400 s for 0, 1, 2" in fleet.warnings[0]
    assert fleet.done.status == "finished"
    assert "2 of 3 planned learners came (never came: 2)" in fleet.done.reason
    assert "48% of the expected" in fleet.done.reason  # the two that came have trained in turn


def test_the_wait_for_queued_learners_has_a_bound():
    fleet = fleet_of(spec(), spec(start=1e9), timeouts={"queue": 500})
    fleet.at(50, lambda now: fleet.current["0"].goodbye(now))
    assert fleet.run().now == pytest.approx(550, abs=1) and fleet.done.status == "interrupted"


@pytest.mark.parametrize("seed", range(12))
def test_synchronous_learners_merge_their_leftover_steps_in_one_round(seed):
    r = random.Random(seed)
    specs = [
        spec(r.uniform(0.5, 1), steps=11, start=r.uniform(0, 3), transfer=r.random()) for _ in "ab"
    ]
    fleet = Fleet(specs, algorithm={"preset": "diloco", "sync_every": 4}).run()
    assert fleet.events("merge")[-1]["contributors"] == ["0", "1"]
