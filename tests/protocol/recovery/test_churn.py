"""The model keeps its training while machines, links and syncers come and go."""

import pytest
import torch

from dd_lightning.protocol import pacing
from dd_lightning.protocol.run_parts import RETURNING
from dd_lightning.protocol.saving.saved_steps import flaws
from dd_lightning.protocol.sites import forgetting
from tests.draws import each_seed
from tests.support.fleet_churn import SAYS_LOSS, SAYS_REPEAT, Churn, drawn_churn
from tests.support.fleet_draws import play

pytestmark = pytest.mark.property
GOOD, THIN = 0.05, 1.5


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    monkeypatch.setattr(forgetting, "MOST_REPLACED", 1)


def crashed(links, steps=220):
    """The syncer and the first site die together, long after the last checkpoint."""
    churn = Churn(links, steps=steps).run(150)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 5)
    return churn


@pytest.mark.parametrize(("link", "steps"), [(GOOD, 220), (THIN, 220), (THIN, 400)])
def test_a_restart_keeps_what_the_survivors_hold(link, steps):
    churn = crashed([GOOD, link], steps).run().check()
    assert not churn.said(SAYS_LOSS) and churn.said(SAYS_REPEAT)
    assert min(churn.syncer.worth) > 0.75 * steps


def test_a_survivor_that_returns_late_still_brings_its_training():
    churn = crashed([GOOD, GOOD], 300)
    churn.cut_link(1, 80)
    assert not churn.run().check().said(SAYS_LOSS)


def test_a_newcomer_does_not_dilute_the_steps_of_a_long_outage():
    churn = Churn([GOOD, GOOD], steps=300).run(40)
    churn.syncer.core.request_checkpoint(churn.now)
    churn.run(40.5).restart_syncer(0, 160)
    churn.replace_machine(0, 160)
    churn.cut_link(1, 200)
    assert min(churn.run().check().syncer.worth) > 0.85 * 300


@pytest.mark.parametrize(("link", "joins_after_s"), [(GOOD, 166), (GOOD, 190), (THIN, 154)])
def test_a_newcomer_does_not_displace_the_steps_of_a_slow_recovery(link, joins_after_s):
    churn = Churn([THIN, link], steps=400).run(40)
    churn.restart_syncer(0, 30)
    churn.replace_machine(1, joins_after_s)
    syncer = churn.run().check().syncer
    assert min(syncer.worth) > 0.75 * 400
    assert min(weights @ churn.sites[1].own for weights in syncer.theta) > 10


@pytest.mark.parametrize(
    ("seed", "back_s"), [(1798976114, 309), (1798989557, 394)], ids=["rollback", "resume"]
)
def test_no_round_waits_for_a_learner_that_must_first_download_its_weights(seed, back_s):
    """A site whose thin link is not measured yet returns to a thin one that trains alone."""
    syncer = drawn_churn(seed).run(back_s + 70).syncer
    merges = [row for row in syncer.events("merge") if row["t_s"] > back_s]
    seconds = [row["t_s"] - row["opened_s"] for row in merges]
    assert max(seconds) < syncer.config.timeouts.round / 4


@pytest.mark.parametrize(
    ("link", "crash_s", "steps"),
    [(THIN, 60, 300), (2 * THIN, 115, 400)],
    ids=["newcomers overtake it", "the run ends meanwhile"],
)
def test_a_thin_survivor_is_recovered_in_all_fragments(link, crash_s, steps):
    churn = Churn([GOOD, GOOD, GOOD, link], steps=steps, checkpoint_every_s=40).run(crash_s)
    churn.restart_syncer(0, 5)
    for site in range(3):
        churn.replace_machine(site, 5)
    churn.run().check()
    assert churn.commits()[0] == ("1003",)


@pytest.mark.parametrize(("crash_s", "cut_s"), [(125, None), (140, None), (125, 222), (125, 250)])
def test_a_thin_survivor_that_has_slept_brings_its_later_work_in_all_fragments(crash_s, cut_s):
    churn = Churn([GOOD, THIN], checkpoint_every_s=10)
    churn.plan_event(40, "sleep", 1, 75)
    churn.run(crash_s).restart_syncer(0, 90)
    churn.replace_machine(0, 100)
    if cut_s:
        churn.plan_event(cut_s, "cut_link", 1, 2)
    churn.run().check()
    # Without that work, a fragment lacks the 90 steps of the outage.
    assert min(churn.syncer.worth) > 0.85 * churn.steps


def test_a_second_crash_during_the_recovery_loses_nothing():
    churn = crashed([GOOD, THIN], 400).until_uploaded(6)
    churn.restart_syncer(0, 5)
    assert not churn.run().check().said(SAYS_LOSS)


@pytest.mark.parametrize("with_the_syncer", [False, True])
def test_the_steps_of_a_survivor_that_dies_in_its_upload_are_trained_again(with_the_syncer):
    churn = crashed([GOOD, THIN], 300).until_uploaded(6)
    if with_the_syncer:
        churn.restart_syncer(0, 5)
    churn.replace_machine(1, 5)
    assert min(churn.run().check().syncer.worth) > 0.75 * 300


def test_lost_steps_are_trained_again_if_a_second_crash_comes_before_the_first_recovery_merge():
    """Only the new machine is left. Its schedule has moved on, and its weights are of step 0."""
    churn = crashed([GOOD, THIN], 300).run(196)
    assert churn.sites[0].life.position > 150 and not reanchors(churn)
    churn.restart_syncer(0, 5)
    churn.replace_machine(1, 5)
    assert not churn.run().check().said(SAYS_LOSS)
    assert min(churn.syncer.worth) > 0.75 * 300


def crashed_while_a_site_sleeps():
    """The site wakes with a version that it has not applied. The only checkpoint is of step 0."""
    churn = Churn([GOOD, GOOD], steps=400).run(30)
    churn.sleep(0, 200)
    churn.run(220).restart_syncer(0, 5)
    churn.cut_link(1, 110)
    return churn.run(310)


def test_a_version_that_a_survivor_applies_after_its_join_keeps_its_tokens():
    churn = crashed_while_a_site_sleeps()
    run = churn.syncer.core.run
    tokens = [run.lineage.contents(fragment).tokens for fragment in range(len(run.versions))]
    assert min(tokens) > 0.6 * max(tokens) and not churn.said(SAYS_LOSS)


def test_a_learner_that_has_outlived_two_syncers_is_not_said_to_come_from_a_checkpoint():
    churn = crashed_while_a_site_sleeps()
    churn.restart_syncer(0, 5)
    assert not churn.run().said(["from a checkpoint"])


@pytest.mark.parametrize("cut_s", [20, 50])
def test_a_source_that_is_cut_off_in_its_upload_still_brings_its_training(cut_s):
    churn = crashed([GOOD, THIN], 450).until_uploaded(8)
    churn.cut_link(1, cut_s)
    assert min(churn.run().check().syncer.worth) > 0.75 * 450
    assert min(weights @ churn.sites[1].own for weights in churn.syncer.theta) > 75


def test_replaced_machines_are_forgotten_also_across_a_restart():
    churn = Churn([GOOD, GOOD], steps=200, checkpoint_every_s=10)
    for at_s in range(10, 180, 25):
        churn.at(at_s, lambda _: churn.replace_machine(0, 1))
    churn.run(80).restart_syncer(0, 2)
    assert "1000" not in churn.run().check().syncer.core.state()["generations"]


@pytest.mark.parametrize(("machines", "status"), [(4, "finished"), (3, "failed")])
def test_a_run_that_has_lost_two_machines_fails_only_without_most_of_its_training(machines, status):
    churn = Churn([GOOD] * machines, steps=60).run(10)
    for site in (0, 1):
        churn.replace_machine(site, 10_000)
    assert churn.run(5000).syncer.done.status == status


def test_a_sleeper_that_was_forgotten_is_refused_and_trains_again_as_a_new_machine():
    churn = Churn([GOOD, GOOD], steps=120).run(10)
    churn.sleep(0, 80)
    for at_s in (40, 55, 70):
        churn.run(at_s).replace_machine(1, 1)
    assert churn.run().check().sites[0].name != "1000" and churn.sites[0].is_training


def test_a_crash_does_not_repeat_the_last_rollback():
    churn = Churn([GOOD], steps=150).run(30)
    churn.roll_back(30)
    churn.run(150).restart_syncer(0, 5)
    assert churn.run().check().machines["1000"].batch < 200


def test_syncers_go_back_to_one_step_although_one_was_restarted():
    churn = Churn([GOOD], syncers=2, steps=330, checkpoint_every_s=128).run(70)
    churn.restart_syncer(1, 20)
    churn.run(300).roll_back(100)
    assert 70 < churn.syncer.saved["state"]["progress"] <= 200
    assert not churn.run().check().said(SAYS_LOSS)


def test_steps_that_a_lost_syncer_takes_with_it_are_trained_again_in_all_fragments():
    churn = Churn([GOOD], syncers=2, steps=80).run(40)
    churn.restart_syncer(1, 5)
    churn.replace_machine(0, 5)
    assert min(churn.run().check().syncer.worth) > 0.85 * 80


def reanchors(churn):
    return [row for row in churn.syncer.events("merge") if row["reanchor"]]


@pytest.mark.parametrize("blow", ["stop_and_resume", "replace_machine"])
def test_a_machine_that_has_slept_and_wakes_alone_does_not_pull_the_model_back(blow):
    churn = Churn([GOOD, GOOD], steps=150).run(20)
    churn.sleep(1, 95)
    getattr(churn.run(100), blow)(*((5, 60) if blow == "stop_and_resume" else (0, 60)))
    assert min(churn.run().check().syncer.worth) > 0.7 * 150
    assert not churn.said(SAYS_LOSS) and not reanchors(churn)


@pytest.mark.parametrize(("stop_s", "is_replaced"), [(145, False), (60, True)])
def test_steps_on_older_weights_count_only_if_they_hold_many_more_tokens(stop_s, is_replaced):
    churn = Churn([GOOD, GOOD], steps=300).run(20)
    churn.cut_link(1, 150)
    churn.run(stop_s).stop_and_resume(160 - stop_s, 1000)
    syncer = churn.run(210).syncer
    assert bool(reanchors(churn)) == is_replaced
    kept = [one["theta"] for one in syncer.saves if "replaced" in one["state"]]
    assert len(kept) == len(churn.said(["kept as the checkpoint"])) == is_replaced
    first = churn.machines["1000"].own
    assert min((one @ first).item() for one in [*kept, syncer.theta][0]) > stop_s / 2


def test_the_run_goes_on_from_a_sleeper_once_a_further_syncer_has_lost_the_later_steps():
    churn = Churn([GOOD, GOOD], syncers=2, steps=170).run(40)
    churn.sleep(1, 90)
    churn.run(120).restart_syncer(1, 5)
    churn.replace_machine(0, 1000)
    assert min(churn.run().check().syncer.worth) > 0.85 * 170


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_checkpoint_in_a_pass_has_the_old_model_or_the_new_one(is_committed):
    churn = Churn([THIN], steps=300).run(40)
    churn.restart_syncer(0, 100)
    churn.until_uploaded(6)
    if is_committed:
        churn.until_phase(RETURNING)
    syncer, before = churn.syncer, len(churn.syncer.saves)
    syncer.core.request_checkpoint(churn.now)
    saved = churn.until(lambda: len(syncer.saves) > before).syncer.saved
    worth = [weights.sum().item() for weights in saved["theta"]]
    assert min(worth) > 100 if is_committed else max(worth) == 0
    assert not flaws(saved["state"])


def test_a_rollback_in_a_pass_takes_the_checkpoint_from_before_it():
    churn = Churn([THIN], steps=300).run(100)
    churn.restart_syncer(0, 5)
    churn.until_uploaded(6).roll_back(300)
    assert not any(map(torch.any, churn.syncer.saved["theta"]))  # the first weights are zero
    churn.run().check()


def test_repeated_data_are_named_also_if_the_syncer_is_restarted_before_their_site_returns():
    churn = Churn([GOOD, GOOD], steps=300).run(100)
    churn.restart_syncer(0, 5)
    churn.replace_machine(0, 90)
    churn.run(170).syncer.core.request_checkpoint(churn.now)
    churn.run(172).restart_syncer(0, 1)
    assert churn.run(230).said(["learner 1002 continues its data from a checkpoint"])


@pytest.mark.parametrize("index", [0, 1])
def test_living_learners_rebuild_a_part_whose_folder_is_lost(index):
    churn = Churn([GOOD], syncers=2, steps=140).run(100)
    churn.lose_folder(index, 5)
    assert min(churn.run().check().syncer.worth) > 0.75 * 140 and not churn.said(SAYS_LOSS)


def test_a_run_that_is_rebuilt_from_its_learners_keeps_their_step_and_saves_under_it():
    churn = Churn([0.3, 0.3], steps=200).run(100)
    churn.lose_folder(0, 5)
    positions = [churn.run(at_s).sites[0].life.position for at_s in range(100, 190)]
    assert min(positions) > positions[0] - churn.sync_every
    first = churn.run().check().syncer.saves[0]
    held = min(weights.sum().item() for weights in first["theta"])
    assert 80 < held <= first["state"]["progress"]


def test_a_run_of_a_large_model_waits_for_machines_that_all_sleep():
    churn = Churn([GOOD], steps=60, parameters=8 * 10**9).run(20)
    assert churn.said(["timeouts.resume"])
    churn.sleep(0, 3600)
    churn.run().check()


def test_uploads_that_the_last_step_has_made_late_do_not_use_up_the_wait(monkeypatch):
    """Whole fragments of 47 s each are under way at the end, and have to be sent again."""
    monkeypatch.setattr(pacing, "FEW_LEARNERS", 1)
    churn = drawn_churn(55).run().check()
    assert min(churn.syncer.worth) > 0.9 * 400 and not churn.machines["1000"].lost_steps


@pytest.mark.parametrize("merged", [5, 10])
def test_a_crash_between_the_last_merges_and_their_checkpoint_loses_nothing(merged):
    churn = Churn([0.3, 0.3], steps=120).run(100)
    syncer = churn.syncer
    churn.slow_down_disk(0, 5)
    while sum(row["last"] for row in syncer.events("merge")) < merged:
        assert not churn.run(churn.heap[0][0]).is_over
    churn.run(churn.now + 0.5).restart_syncer(0, 5)
    assert min(churn.run().check().syncer.worth) > 100 and not syncer.warnings


@pytest.mark.parametrize("dies_s", [180, 218, None])
def test_the_steps_during_a_slow_recovery_are_saved_or_trained_again(dies_s):
    churn = Churn([THIN], steps=260).run(40)
    churn.restart_syncer(0, 30)
    if dies_s:
        churn.run(dies_s).change_link(0, GOOD)
        churn.replace_machine(0, 1)
    assert min(churn.run().check().syncer.worth) > 0.65 * 260


@pytest.mark.parametrize(("cut_s", "is_told"), [(30, True), (110, False)])
def test_a_learner_that_misses_the_last_merge_is_told_if_it_has_lost_much(cut_s, is_told):
    churn = Churn([GOOD, GOOD], steps=120).run(cut_s)
    churn.slow_down_disk(0, 40)
    churn.cut_link(1, 140 - cut_s)
    first, second = churn.run().check().machines.values()
    assert churn.said(["learner 1001 was paused or disconnected"]) and not first.lost_steps
    assert 90 <= second.lost_steps <= 105 if is_told else not second.lost_steps
    assert bool(churn.said(["steps of learner 1001 are missing"])) == is_told


def test_a_thin_link_that_the_last_merge_goes_without_has_not_failed():
    churn = Churn([GOOD, GOOD], steps=200).run(20)
    churn.change_link(1, 10.0)
    assert churn.run().check().said(["does not wait for the thin link"])
    assert not churn.machines["1001"].lost_steps


def test_a_run_whose_syncer_crashes_while_it_stops_goes_on_to_its_end():
    churn = Churn([GOOD], steps=80).run(30)
    churn.slow_down_disk(0, 5)
    churn.stop_and_resume(5)
    churn.restart_syncer(0, 5)
    churn.run().check()


ONCE_FAILED = [1798941579, 1798962562, 1798976107, 1798976110, 1798976114]
ONCE_FAILED += [1798989552, 1798989557, 1798989567, 1799032610, 1799040000]
ONCE_FAILED += [1798962549, 1798989562]


@pytest.mark.timeout(600)
@each_seed(quick=2, slow=3, once_failed=ONCE_FAILED)
def test_drawn_fleets(seed):
    play(drawn_churn(seed), is_large=seed % 2)


@pytest.mark.timeout(600)
@each_seed(slow=1, first=60, once_failed=[1798976164, 1798976165, 1798989609])
def test_long_drawn_fleets(seed):
    play(drawn_churn(seed, steps=2500, blows=12), is_large=seed % 2)


def test_repeated_data_is_named_also_if_a_second_crash_ends_the_new_sites_first_download():
    churn = crashed([0.3, 0.3], 300).run(188)
    assert not churn.sites[0].holds_a_model
    churn.restart_syncer(0, 5)
    assert churn.run().check().said(SAYS_REPEAT)
