"""Which sites a pass takes, and for which it waits.

The toy's weights count each site's tokens, so they show whose training a fragment holds.
"""

import pytest
import torch

from dd_lightning.protocol.run_parts import MERGING, RETURNING
from dd_lightning.syncer.saving import Saving
from tests.support.fleet_churn import Churn
from tests.support.fleet_unequal import Unequal

pytestmark = pytest.mark.property
LARGE, SMALL = (1000, 1.0), (10, 1.0)
GOOD, THIN = 0.05, 1.5


def taken(run):
    """Return the sources of the last commit that has taken whole weights, and no differences."""
    merges = [merge for _, merge in run.syncer.merge_log if merge.reanchor]
    whole = [merge for merge in merges if not all(held.work.bits for held in merge.contributions)]
    return tuple(sorted(held.learner for held in (whole or merges)[-1].contributions))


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


def test_a_second_crash_in_the_uploads_leaves_both_survivors_in_the_model():
    run = large_model(LARGE, LARGE).run(60)
    run.take_over(5, 0, 0)
    run.until_uploaded(12).restart_syncer(0, 60)
    assert taken(run.run().check()) == ("1000", "1001")


@pytest.mark.parametrize(("blow", "seconds"), [("cut_link", 5), ("pause", 100)])
def test_a_source_that_is_away_during_its_upload_has_its_outage_in_all_fragments(blow, seconds):
    run = large_model(LARGE, LARGE).run(20)
    run.take_over(100, 0, 0)
    getattr(run.until_uploaded(8), blow)(1, seconds)
    held = torch.stack(run.run().check().syncer.theta) @ run.sites[1].own.sign()
    assert held.min() > max(0.9 * held.max(), 100 * 1000)


def test_a_source_that_pauses_for_long_does_not_halve_the_others_steps_in_some_fragments():
    churn = Churn([GOOD, GOOD], steps=350).run(20)
    churn.restart_syncer(0, 100)
    churn.until_uploaded(8).pause(1, 100)
    worth = churn.run().check().syncer.worth
    assert max(worth) - min(worth) < 2 * churn.sync_every


def test_a_source_with_most_of_the_tokens_brings_them_after_a_long_cut_in_its_upload():
    run = large_model(LARGE, SMALL, steps=400).run(20)
    run.take_over(100, 0, 0)
    run.until_uploaded(8).cut_link(0, 150)
    assert run.run().check().tokens_of(0) > 0.85 * 400 * 1000


def test_a_much_richer_survivor_that_returns_in_a_pass_supplies_the_model():
    run = large_model(LARGE, LARGE, steps=400).run(20)
    run.take_over(200, 0, 36)
    run.pause(0, 190)
    assert taken(run.run().check()) == ("1001",)


def test_a_survivor_keeps_its_whole_model_and_supplies_it_once_the_source_is_gone():
    churn = Churn([THIN, GOOD], steps=500).run(60)
    churn.restart_syncer(0, 5)
    churn.cut_link(1, 60)
    churn.until_uploaded(2).replace_machine(0, 1)
    assert {start for start, _ in churn.sites[1].life.core.join_state().versions} == {1}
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
    assert churn.run().check().commits()[0] == ("1001",)


def test_a_stop_waits_for_the_steps_of_a_slow_pass():
    churn = Churn([2 * THIN], steps=600).run(60)
    churn.restart_syncer(0, 5)
    saving = Saving(churn.until_uploaded(3).syncer.core.checkpoints, churn.now, 90, recovers=True)
    assert any(saving.advance(churn.run(at_s).now) for at_s in range(int(churn.now), 700))
    saved = [weights.sum().item() for weights in churn.syncer.saved["theta"]]
    assert not saving.error and min(saved) > churn.sites[0].life.position - churn.strict.usual


@pytest.mark.parametrize("link", [THIN, 2 * THIN, 4 * THIN])
def test_the_passes_over_a_thin_link_end_since_the_later_ones_send_differences(link):
    churn = Churn([link], steps=5000).run(200 * link)
    churn.restart_syncer(0, 100)
    churn.until_phase(RETURNING).until_phase(MERGING)
    assert 2 <= len(churn.commits()) <= 3
    parts = [
        merge.contributions[0].work
        for _, merge in churn.syncer.merge_log
        if merge.reanchor and merge.fragment == 0
    ]
    assert [part.bits for part in parts] == [0] + [4] * (len(parts) - 1)


def test_a_poorer_survivor_stands_in_for_a_lost_source_and_the_rest_is_trained_again():
    run = large_model(LARGE, LARGE, LARGE, steps=500).run(20)
    run.take_over(300, 0, 0, 0)
    for site in (1, 2):
        run.pause(site, 170)
    run.until_uploaded(4).replace_machine(0, 1)
    assert taken(run.run().check()) == ("1001", "1002")


def test_a_source_that_is_evicted_in_its_upload_brings_its_training_from_its_file():
    run = large_model(LARGE, LARGE, steps=500).run(76)
    run.take_over(5, 0, 150)
    run.until_uploaded(10).evict(0, 20)
    assert run.run().check().tokens_of(0) > 0.85 * 480 * 1000


@pytest.mark.parametrize("after_s", [10, 25, 40])
def test_a_thin_survivor_that_a_pass_has_left_out_can_supply_the_next_one(after_s):
    churn = Churn([GOOD, THIN], steps=450).run(100)
    churn.restart_syncer(0, 120)
    assert taken(churn.until_phase(RETURNING)) == ("1000",)
    churn.run(churn.now + after_s).restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    worth = churn.run().check().syncer.worth
    assert min(worth) > 0.85 * 450 and max(worth) < 1.05 * 450


def test_a_poorer_survivor_does_not_repeat_the_schedule_while_the_others_are_awaited():
    run = Unequal([LARGE, (2000, 1.0), (2000, 1.0)], steps=300, parameters=10**7).run(20)
    run.cut_link(0, 200)
    run.run(140).restart_syncer(0, 80)
    for site in (1, 2):
        run.sleep(site, 600)
    run.run().check()
    assert max(theta @ run.sites[0].own.sign() for theta in run.syncer.theta) <= 300 * 1000


@pytest.mark.parametrize("last_steps_s", [(1.5, 1.1), (1.0, 0.6)])
def test_a_site_is_taken_by_its_steps_if_the_speeds_change_at_the_end_of_the_outage(last_steps_s):
    churn = Churn([GOOD, GOOD], steps=600).run(20)
    churn.restart_syncer(0, 300)
    churn.sites[1].spec.step_s = 1.1
    churn.run(305)
    for site, seconds in enumerate(last_steps_s):
        churn.sites[site].spec.step_s = seconds
    assert taken(churn.run(400)) == ("1000", "1001")
