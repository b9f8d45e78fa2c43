"""A recovery takes the same sites in all fragments, and the others keep their models meanwhile.

The toy's weights count each site's tokens, so they show whose training a fragment holds.
"""

import pytest
import torch

from dd_lightning.syncer.saving import Saving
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


@pytest.mark.parametrize(("blow", "seconds"), [("cut_link", 20), ("pause", 40)])
def test_the_recovery_waits_for_one_of_two_sources_that_is_away(blow, seconds):
    run = large_model(LARGE, LARGE).run(20)
    run.take_over(100, 0, 0)
    getattr(until_recovered(run, 4), blow)(1, seconds)
    assert taken(run.run().check()) == ("1000", "1001") and len(recoveries(run)) == 12
    assert bool(run.said(["waits for 1001 to make a step"])) == (blow == "pause")


def test_a_source_that_pauses_for_long_still_has_its_outage_in_all_fragments():
    run = large_model(LARGE, LARGE).run(20)
    run.take_over(100, 0, 0)
    until_recovered(run, 4).pause(1, 100)
    run.run().check()
    held = torch.stack(run.syncer.theta) @ run.sites[1].own.sign()
    assert held.min() > 0.9 * held.max()


def test_a_source_that_pauses_for_long_does_not_halve_the_others_steps_in_some_fragments():
    churn = Churn([GOOD, GOOD], steps=350).run(20)
    churn.restart_syncer(0, 100)
    until_recovered(churn, 4).pause(1, 100)
    worth = churn.run().check().syncer.worth
    assert max(worth) - min(worth) < 2 * churn.sync_every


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
    before = len(recoveries(run.run(255)))
    assert 0 < before < 10 and taken(run.run().check()) == ("1001",)
    assert len(recoveries(run)) <= before + 2 + 12  # two more may be merged before its return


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


def test_a_source_whose_work_a_lost_syncer_has_merged_weighs_as_much_as_the_other():
    """It has applied some recovered fragments only a few steps before the second crash."""
    run = large_model(LARGE, LARGE).run(20)
    run.take_over(100, 0, 42)
    until_recovered(run, 10).restart_syncer(0, 2)
    assert taken(run.run().check()) == ("1000", "1001")
    assert all(min(row["weights"]) == max(row["weights"]) for row in recoveries(run)[-12:])


def test_the_steps_during_a_slow_recovery_are_sent_in_all_bits_and_a_stop_waits_for_them():
    churn = Churn([2 * THIN], steps=600).run(60)
    churn.restart_syncer(0, 5)
    saving = Saving(until_recovered(churn, 3).syncer.core.checkpoints, churn.now, 90, recovers=True)
    assert any(saving.advance(churn.run(at_s).now) for at_s in range(int(churn.now), 700))
    saved = [weights.sum().item() for weights in churn.syncer.saved["theta"]]
    assert not saving.error and max(saved) - min(saved) < 72
    uploads = churn.syncer.events("contribution")
    assert {row["bits"] for row in uploads if row["bits"] and row["steps"] > 100} == {4}


def test_poorer_reserves_do_not_take_back_the_warning_of_a_lost_source():
    run = large_model(LARGE, LARGE, LARGE, steps=500).run(20)
    run.take_over(300, 0, 0, 0)
    for site in (1, 2):
        run.pause(site, 170)
    until_recovered(run, 4).replace_machine(0, 1)
    assert run.run().check().said(SAYS_LOSS) and not run.said(["are recovered"])


def test_a_source_is_no_longer_said_to_be_left_out_once_it_is_back():
    run = Unequal([LARGE, LARGE], steps=30, parameters=10**9, budget_tokens=900_000).run(20)
    run.take_over(200, 0, 0)
    run.replace_machine(1, 200)
    until_recovered(run, 4).cut_link(0, 45)
    assert "came with" in str(run.run(run.now + 40).syncer.core.status(run.now)["warnings"])
    assert "came with" not in str(run.run(run.now + 30).syncer.core.status(run.now)["warnings"])


def test_an_evicted_source_that_returns_after_the_wait_completes_the_recovery_from_its_file():
    run = large_model(LARGE, LARGE, steps=500).run(76)
    run.take_over(5, 0, 150)
    until_recovered(run, 10).evict(0, 100)
    run.run(172).replace_machine(1, 5)
    run.run().check()
    assert run.tokens_of(0) > 0.9 * max(weights[0] for weights in run.syncer.theta)


def with_a_thin_reserve():
    """Both sites have trained through an outage, and the quick link has supplied the recovery."""
    churn = Churn([GOOD, THIN], steps=450).run(100)
    churn.restart_syncer(0, 120)
    assert taken(until_recovered(churn, len(churn.syncer.theta))) == ("1000",)
    return churn


def test_a_reserve_adds_its_outage_to_all_fragments_and_never_trains_on_both_sites_steps():
    churn = with_a_thin_reserve()
    thin, recovered = churn.sites[1], len(churn.syncer.merge_log)
    for at_s in range(int(churn.now), 400):
        churn.run(at_s)
        assert max(weights.sum() for weights in thin.life.toy.theta) <= thin.life.position
    uploads = [
        held for _, made in churn.syncer.merge_log[recovered:] for held in made.contributions
    ]
    long = [held for held in uploads if held.learner == thin.name and held.work.steps > 120]
    assert sorted(held.work.fragment for held in long) == list(range(len(churn.syncer.theta)))


@pytest.mark.parametrize("after_s", [10, 25, 40])
def test_a_reserve_that_is_adding_its_work_can_supply_the_next_recovery(after_s):
    churn = with_a_thin_reserve()
    churn.run(churn.now + after_s).restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    worth = churn.run().check().syncer.worth
    assert min(worth) > 0.85 * 450 and max(worth) < 1.05 * 450
