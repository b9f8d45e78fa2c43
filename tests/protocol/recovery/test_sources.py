"""A recovery takes the same sites in all fragments, and the others keep their models meanwhile.

The toy's weights count each site's tokens, so they show whose training a fragment holds.
"""

import pytest

from tests.support.fleet_churn import SAYS_LOSS, Churn
from tests.support.fleet_unequal import Unequal

pytestmark = pytest.mark.property
LARGE, SMALL = (1000, 1.0), (10, 1.0)
GOOD, THIN = 0.05, 1.5


def recoveries(run):
    return [row for row in run.syncer.events("merge") if row["reanchor"]]


def taken(run):
    """Return who was in each fragment's last recovery merge, which must be the same for all."""
    last = {row["fragment"]: tuple(sorted(row["contributors"])) for row in recoveries(run)}
    assert len(last) == len(run.syncer.theta)
    (sources,) = set(last.values())
    return sources


def until_recovered(run, fragments):
    while len(recoveries(run)) < fragments:
        assert not run.run(run.heap[0][0]).is_over
    return run


def large_model(*sizes, steps=300):
    """Its syncer has room for one whole fragment at a time, and saves only the first weights."""
    return Unequal(list(sizes), steps=steps, parameters=10**9)


@pytest.mark.parametrize(("outage_s", "sources"), [(5, ("1000",)), (150, ("1000", "1001"))])
def test_a_site_that_has_lost_the_syncer_first_is_taken_if_it_brings_more_than_it_lacks(
    outage_s, sources
):
    run = large_model(LARGE, (400, 1.0)).run(20)
    run.cut_link(1, 50 + outage_s)
    run.run(70).restart_syncer(0, outage_s)
    assert taken(run.run().check()) == sources


def test_survivors_of_two_starts_are_averaged_if_both_have_trained_on_the_checkpoint():
    run = Unequal([LARGE, LARGE], steps=300).run(20)
    run.syncer.core.move("its machine is needed", run.now)
    run.syncer.resumes_after_s = 5
    run.run(21)
    run.replace_machine(1, 5)
    run.cut_link(0, 100)
    run.run(29).restart_syncer(0, 91)
    assert taken(run.run().check()) == ("1000", "1001")


def test_many_steps_of_a_small_survivor_do_not_replace_the_round_of_a_large_newcomer():
    run = large_model(LARGE, SMALL, steps=120).run(3)
    run.restart_syncer(0, 60)
    run.replace_machine(0, 60)
    run.run().check()
    first = [row for row in run.syncer.events("merge") if row["epoch"] == 2][1:12]
    assert all("1000" in row["contributors"] for row in first)


def test_a_second_crash_in_the_recovery_leaves_both_survivors_in_all_fragments():
    """Only one of them has applied the fragments that were recovered before that crash."""
    run = large_model(LARGE, LARGE).run(60)
    run.take_over(5, 0, 75)
    until_recovered(run, 6).restart_syncer(0, 140 - run.now)
    assert taken(run.run().check()) == ("1000", "1001")


@pytest.mark.parametrize("blow", ["cut_link", "pause"])
def test_the_recovery_waits_for_one_of_two_sources_that_is_briefly_away(blow):
    run = large_model(LARGE, LARGE).run(20)
    run.take_over(100, 0, 0)
    getattr(until_recovered(run, 4), blow)(1, 20)
    assert taken(run.run().check()) == ("1000", "1001") and len(recoveries(run)) == 12


@pytest.mark.parametrize("is_revoked", [False, True])
def test_it_waits_long_for_a_source_with_most_of_the_tokens_unless_that_is_revoked(is_revoked):
    run = large_model(LARGE, SMALL, steps=400).run(20)
    run.take_over(100, 0, 0)
    until_recovered(run, 4).cut_link(0, 150)
    shown = run.run(run.now + 100).syncer.core.status(run.now)
    assert shown["awaited"] == ["1000"] and "waits for 1000" in str(shown["problems"])
    if is_revoked:
        run.syncer.core.run.attendance.revoke("1000", run.now)
    assert (len(recoveries(run.run(run.now + 30))) == 12) == is_revoked
    if not is_revoked:
        assert taken(run.run().check()) == ("1000", "1001") and not run.said(SAYS_LOSS)


def test_a_much_richer_survivor_that_returns_in_the_middle_begins_the_recovery_anew():
    run = large_model(LARGE, LARGE, steps=400).run(20)
    run.take_over(200, 0, 36)
    run.pause(0, 190)
    assert 0 < len(recoveries(run.run(255))) < 12
    assert taken(run.run().check()) == ("1001",)


def test_a_reserve_keeps_its_whole_model_and_supplies_all_fragments_once_the_source_is_gone():
    churn = Churn([THIN, GOOD], steps=500).run(60)
    churn.restart_syncer(0, 5)
    churn.cut_link(1, 60)
    until_recovered(churn, 4)
    assert {start for start, _ in churn.sites[1].life.core.join_state().versions} == {1}
    churn.replace_machine(0, 1)
    assert taken(churn.run().check()) == ("1001",)


def test_a_survivor_that_has_slept_does_not_dilute_the_steps_of_the_other():
    churn = Churn([GOOD, GOOD], steps=400).run(20)
    churn.restart_syncer(0, 250)
    churn.sleep(1, 140)
    assert taken(churn.run().check()) == ("1000",)
    assert min(churn.syncer.worth) > 0.88 * 400


def test_a_fast_link_does_not_stand_in_for_a_thin_one_that_holds_many_more_steps():
    churn = Churn([GOOD, THIN], steps=500).run(20)
    churn.restart_syncer(0, 250)
    churn.sleep(0, 100)
    assert taken(churn.run().check()) == ("1001",)
