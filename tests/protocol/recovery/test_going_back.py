"""After a restart, the run trains again the steps that no survivor has brought back.

The toy's weights count their steps, so they show whether the model holds its whole schedule.
"""

import pytest

from tests.support.fleet_churn import SAYS_LOSS, Churn

pytestmark = pytest.mark.property
GOOD, THIN = 0.05, 1.5


def led_by_a_survivor(steps=300, syncers=1):
    """The syncer has only its first weights, and a new site has followed the thin survivor."""
    churn = Churn([GOOD, THIN], syncers, steps).run(150)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    churn.run(190)
    assert churn.sites[0].life.position > 150 and max(churn.syncer.worth) == 0
    return churn


@pytest.mark.parametrize(("syncers", "is_back_after_s"), [(1, 5), (3, 100)])
def test_the_steps_of_a_survivor_that_dies_before_the_first_merge_are_trained_again(
    syncers, is_back_after_s
):
    churn = led_by_a_survivor(syncers=syncers)
    churn.replace_machine(1, is_back_after_s)
    assert min(churn.run().check().syncer.worth) > 0.85 * 300


@pytest.mark.parametrize("steps", [197, 199, 201])
def test_a_run_goes_back_also_if_its_survivor_dies_just_before_the_last_step(steps):
    churn = led_by_a_survivor(steps)
    churn.end_machine(churn.sites[1])
    assert min(churn.run().syncer.worth) > 0.85 * steps


@pytest.mark.parametrize("seconds", [20, 100])
def test_a_survivor_that_is_only_cut_off_takes_the_run_forward_again(seconds):
    churn = led_by_a_survivor(400)
    churn.cut_link(1, seconds)
    assert not churn.run().check().said(SAYS_LOSS) or churn.said(["is recovered after all"])
    assert all(0.75 * 400 < worth < 1.1 * 400 for worth in churn.syncer.worth)
    assert min(weights @ churn.sites[1].own for weights in churn.syncer.theta) > 75


def test_no_schedule_goes_back_if_the_survivor_stays():
    churn = led_by_a_survivor()
    positions = [churn.run(at_s).sites[0].life.position for at_s in range(190, 290)]
    assert positions == sorted(positions)


def frozen_before_the_first_merge(seconds, steps=400):
    """The survivor stays connected, but makes no step. Two new sites soon hold as many tokens."""
    churn = Churn([GOOD, GOOD, THIN], steps=steps).run(150)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    churn.replace_machine(1, 5)
    churn.run(160).sites[2].wakes_s = 160 + seconds
    return churn


def test_the_steps_of_a_survivor_that_freezes_and_then_dies_are_trained_again():
    churn = frozen_before_the_first_merge(1000).run(240)
    assert churn.sites[0].life.position == pytest.approx(max(churn.syncer.worth), abs=12)
    churn.end_machine(churn.sites[2])
    assert min(churn.run().check().syncer.worth) > 0.85 * 400


@pytest.mark.parametrize("seconds", [40, 60])
def test_the_steps_of_a_survivor_that_only_pauses_are_in_the_model_once(seconds):
    churn = frozen_before_the_first_merge(seconds).run().check()
    assert all(0.75 * 400 < worth < 1.1 * 400 for worth in churn.syncer.worth)


@pytest.mark.parametrize(("steps", "crash_s"), [(180, 203), (400, 210)])
def test_no_step_is_trained_twice_if_the_syncer_crashes_again_as_the_survivor_goes_on(
    steps, crash_s
):
    churn = frozen_before_the_first_merge(40, steps).run(crash_s)
    churn.restart_syncer(0, 5)
    assert all(0.85 * steps < worth < steps for worth in churn.run().check().syncer.worth)


@pytest.mark.parametrize("link", [0.3, THIN])
def test_all_fragments_hold_the_whole_schedule_although_the_source_pauses_in_the_middle(link):
    """A new site trains through the pause, on weights that the recovery then replaces."""
    churn = Churn([GOOD, link], steps=450).run(150)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    while not any(row["reanchor"] for row in churn.syncer.events("merge")[-1:]):
        churn.run(churn.heap[0][0])
    churn.sites[1].wakes_s = churn.now + 100
    worth = churn.run().check().syncer.worth
    assert min(worth) > 0.85 * 450 and max(worth) < 450


def test_the_steps_of_a_survivor_that_is_cut_off_through_a_second_crash_are_in_the_model_once():
    churn = Churn([GOOD, GOOD, THIN], steps=450).run(150)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 15)
    churn.replace_machine(1, 15)
    churn.run(179).cut_link(2, 100)
    churn.run(243).restart_syncer(0, 5)
    worth = churn.run().check().syncer.worth
    assert min(worth) > 0.85 * 450 and max(worth) < 450
