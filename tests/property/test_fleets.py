"""Random fleets: the real core, links and ledgers under loss, repetition, delay, kills, cuts,
pauses and restarts of the syncer.

Asserted after every event (`tests/fleet_checks.py`): nothing is merged twice; processed = merged +
lost + pending per incarnation and fragment, and merged is what the oracle saw merged; versions only
grow; no round is open for longer than `round_timeout`; nothing that is kept grows with the length
of the run; no learner holds as unsettled what is settled, unless it has not heard of its merge.
Asserted at the end: every run with somebody alive ends, with nothing pending; no contribution was
sent again that had arrived or was on its way.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from tests.draws import each_seed
from tests.fleet import Fleet, of_a_large_model
from tests.fleet_plans import ALL_FAULTS, LEARNER_FAULTS, draw_plan

pytestmark = pytest.mark.property
LONGEST_S = 5000.0  # of virtual time: far beyond all timeouts and 120 steps of 2 s
QUIET = settings(
    max_examples=settings.default.max_examples // 4,  # each takes a second
    deadline=None,
    print_blob=True,
    phases=[p for p in Phase if p is not Phase.shrink],  # a plan says enough; shrinking takes long
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


def play(r: random.Random, faults: tuple[str, ...], follows: bool = True) -> Fleet:
    """A fleet to its end, which is reached unless nobody came back to a resumed syncer."""
    fleet = draw_plan(r, faults).fleet(follows).run(LONGEST_S)
    run = fleet.core.run
    assert fleet.sent_twice == []
    nobody_came_back = run.history.resumed and not run.arrivals.ever_joined
    if fleet.done is None and nobody_came_back:
        assert not any(life.alive and not life.ended for life in fleet.current.values())
        return fleet
    for rows in fleet.finish().values():
        for row in rows:
            assert row["processed"] == row["merged"] + row["lost"]
    return fleet


def check_without_faults(fleet: Fleet) -> None:
    assert fleet.done is not None and fleet.done.status == "finished"
    passed_over = {"overlap", "absent"}  # of mix: by a contribution that overtook word of an apply
    costs = {"overwrite": passed_over, "mix": {"mixed", *passed_over}, "rebase": set()}
    costs["auto"] = passed_over
    lost = {event["cause"] for event in fleet.events("lost")}
    # `unsent`: a link that carries less than it is asked for runs into `timeouts.flush`
    assert lost <= costs[fleet.config.algorithm.apply] | {"unsent"}
    assert all(life.told or life.position == life.spec.steps for life in fleet.lives)
    # Only a learner that waits joins again, and only to learn of a schedule that has moved on.
    offsets = [(event["learner"], event["offset"]) for event in fleet.events("join")]
    assert len(offsets) == len(set(offsets))
    assert fleet.config.algorithm.wait == "overlap" or len(offsets) == len(dict(offsets))


@settings(QUIET)
@given(st.randoms(use_true_random=False))
def test_without_faults_nothing_is_lost_but_what_the_apply_mode_costs(r) -> None:
    check_without_faults(play(r, ()))


@settings(QUIET)
@given(st.randoms(use_true_random=False))
def test_learners_die_are_cut_off_pause_and_come_back(r) -> None:
    fleet = play(r, LEARNER_FAULTS)
    assert fleet.epoch == 1
    assert "rollback" not in {event["cause"] for event in fleet.events("lost")}


@pytest.mark.slow
@settings(QUIET)
@given(st.randoms(use_true_random=False))
def test_the_syncer_dies_too(r) -> None:
    fleet = play(r, ALL_FAULTS)
    keys = [(event["epoch"], event["round"]) for event in fleet.events("round_open")]
    assert keys == sorted(set(keys))


FOUND_SOMETHING = (1168, 1542, 1654, 1847)


@each_seed(quick=3, slow=20, once_failed=(*FOUND_SOMETHING, 1270))
def test_seeded_fleets(seed) -> None:
    """The same everywhere and for ever, where hypothesis varies; uniform, where it likes small."""
    play(random.Random(seed), ALL_FAULTS)


@pytest.mark.parametrize("seed", FOUND_SOMETHING)
def test_seeded_fleets_whose_learners_count_their_own_steps(seed) -> None:
    play(random.Random(seed), ALL_FAULTS, follows=False)


def test_a_finished_learner_is_not_asked_again_for_what_it_has_overwritten() -> None:
    assert play(random.Random(1270), ALL_FAULTS, follows=False).sent_twice == []


@each_seed(quick=2, slow=4)
def test_seeded_fleets_of_a_large_model(seed, monkeypatch) -> None:
    of_a_large_model(monkeypatch)
    play(random.Random(seed), ALL_FAULTS)


def test_a_seed_is_repeated_event_for_event() -> None:
    first, second = (play(random.Random(7), ALL_FAULTS) for _ in range(2))
    assert first.tape == second.tape and first.num_events == second.num_events
