"""Item 1 of the failure tests: the round machine under any order of faults (`tests/fleet_machine`).

The default run draws the same examples everywhere; `slow` draws new ones each time, and prints how
to repeat what fails.
"""

from __future__ import annotations

import copy

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.draws import drawn_cases
from tests.fleet_learner import Spec
from tests.fleet_machine import FleetMachine

pytestmark = [pytest.mark.property, pytest.mark.timeout(900)]  # to shrink what fails takes long
QUIET = settings(
    deadline=None,
    print_blob=True,
    stateful_step_count=12,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


def test_any_order_of_faults(pytestconfig) -> None:
    has_seed = pytestconfig.getoption("--hypothesis-seed") is not None
    examples = settings.default.max_examples // 2
    run_state_machine_as_test(
        FleetMachine, settings=settings(QUIET, max_examples=examples, derandomize=not has_seed)
    )


def test_a_syncer_leaves_the_state_alone_from_which_it_has_started() -> None:
    machine, algorithm = FleetMachine(), {"sync_every": 4, "fragments": 2, "wait": "never"}
    usual = {"jobs_s": (0.0, 0.0), "seed": 0, "codec": "none", "budget": None, "quorum": 1}
    machine.begin(specs=[Spec(steps=200), Spec(steps=200)], settings=algorithm, **usual)
    machine.the_run_is_rolled_back(after=20.0, back_after=1.0, older=1)
    state = machine.fleet.saved["state"]
    before = copy.deepcopy(state)
    machine.time_passes(seconds=5.0)
    machine.killed(who=0, back_after=1.0, keeps_steps=False)
    machine.time_passes(seconds=20.0)
    assert machine.fleet.core.run.tokens.past["0"].lives == 1 and before["past"] and state == before


def test_learners_do_not_train_for_ever_for_a_budget_while_the_quorum_is_lost() -> None:
    machine, algorithm = FleetMachine(), {"sync_every": 4, "fragments": 2, "on_lost_quorum": "wait"}
    usual = {"jobs_s": (0.0, 0.0), "seed": 0, "codec": "int4", "budget": 3000, "quorum": 2}
    machine.begin(specs=[Spec(steps=200), Spec(steps=200)], settings=algorithm, **usual)
    machine.time_passes(seconds=20.0)
    machine.leaves(who=1)
    machine.teardown()
    assert machine.fleet.done.status == "interrupted" and "quorum=2" in machine.fleet.done.reason


def test_a_restart_ends_if_its_only_learner_finishes_before_the_first_round() -> None:
    machine, algorithm = FleetMachine(), {"sync_every": 4, "fragments": 2, "overlap": 0}
    usual = {"jobs_s": (0.4, 2.0), "seed": 0, "codec": "none", "budget": None, "quorum": 2}
    specs = [Spec(steps=60, latency=0.5, transfer=1.5) for _ in range(2)]
    machine.begin(specs=specs, settings=algorithm, **usual)
    machine.time_passes(seconds=5.0)
    machine.leaves(who=0)
    machine.cut_off(seconds=1.0, silent=False, who=0)
    machine.the_syncer_is_killed(back_after=1.0, older=0)
    machine.teardown()
    assert machine.fleet.core.run.tokens_merged == 600


def rolled_back(latency: float, step_s: float) -> FleetMachine:
    machine, algorithm = FleetMachine(), {"sync_every": 8, "fragments": 2}
    usual = {"jobs_s": (0.0, 0.0), "seed": 0, "codec": "int4", "budget": None, "quorum": 1}
    specs = [Spec(steps=100, step_s=step_s, latency=latency) for _ in range(2)]
    machine.begin(specs=specs, settings=algorithm, **usual)
    machine.the_run_is_rolled_back(after=20 + 20 * step_s, back_after=1.0, older=1)
    return machine


@pytest.mark.parametrize(("latency", "step_s"), [(0.0, 1.3), (1.5, 0.5), (3.0, 5.0)])
def test_a_run_ends_after_a_rollback_over_any_round_trip(latency, step_s) -> None:
    machine = rolled_back(latency, step_s)
    machine.teardown()
    fleet = machine.fleet
    assert fleet.done.status == "finished" and fleet.core.run.progress == 100
    assert all(100 < life.core.step < 250 for life in fleet.lives)


@pytest.mark.slow
@pytest.mark.timeout(drawn_cases(600))
def test_many_orders_of_faults() -> None:
    run_state_machine_as_test(
        FleetMachine, settings=settings(QUIET, max_examples=drawn_cases(30), stateful_step_count=20)
    )
