"""The model keeps its tokens, whatever the sizes of the sites and the order of their return."""

import pytest

from dd_lightning.protocol import worth
from dd_lightning.records.overview import _outlook
from dd_lightning.records.summary import summarize, total_of
from dd_lightning.syncer.saving import Saving
from tests.draws import each_seed
from tests.support.fleet_unequal import Unequal, drawn_unequal

pytestmark = pytest.mark.property
LARGE, SMALL, QUICK = (1000, 1.0), (10, 1.0), (10, 0.4)


def status(run):
    return run.syncer.core.status(run.now)


def test_a_small_site_with_quick_steps_that_returns_late_replaces_nothing():
    run = Unequal([LARGE, QUICK], steps=400).run(20)
    run.take_over(5, 0, 100)
    before = run.run(120).tokens_of(0)
    assert run.run(150).tokens_of(0) > before > 70_000 and status(run)["progress"] < 150


@pytest.mark.parametrize("syncers", [1, 2])
def test_the_recovery_merge_waits_for_the_large_site_and_the_clock_stands_meanwhile(syncers):
    run = Unequal([LARGE, SMALL], syncers, steps=170).run(20)
    run.take_over(40, 70, 0)
    waiting = status(run.run(120))
    assert _outlook(waiting) == "waits for 1000" and "waits for 1000" in str(waiting["problems"])
    assert not waiting["merges"] and run.syncer.core.run.progress < 30
    assert not status(run.run(150))["problems"]
    assert run.run().check().tokens_of(0) > 150_000 and not run.said(["replace", "lacks"])


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_stop_during_that_wait_first_saves_the_sites_that_are_back_or_is_refused(is_paused):
    run = Unequal([LARGE, (500, 1.0)]).run(20)
    run.take_over(40, 1000, 0)
    run.run(100).pause(1, 1000 * is_paused)
    saving = Saving(run.syncer.core.checkpoints, run.now, 90, recovers=True)
    assert any(saving.advance(run.run(at_s).now) for at_s in range(101, 250))
    assert ("is not merged yet" in saving.error) == is_paused
    assert is_paused or min(one[1] for one in run.syncer.saved["theta"]) > 45_000


@pytest.mark.parametrize("later_s", [15, 10_000])
def test_the_wait_for_finished_sites_begins_when_the_first_is_back(later_s):
    timeouts = {"reanchor": 30, "flush": 300}
    run = Unequal([LARGE, (500, 1.0)], steps=60, timeouts=timeouts).run(20)
    run.take_over(50, 40, 40 + later_s)
    (first, *_) = [row for row in run.run(160).syncer.events("merge") if row["t_s"] > 70]
    assert sorted(first["contributors"]) == (["1000", "1001"] if later_s < 30 else ["1000"])


def test_a_small_site_that_has_used_up_its_schedule_does_not_end_the_run():
    run = Unequal([LARGE, QUICK], steps=100).run(20)
    run.sleep(0, 300)
    run.restart_syncer(0, 100)
    assert run.run().check().tokens_of(0) > 80_000 and run.said(["needs its other learners"])


@pytest.mark.parametrize("is_full", [False, True])
def test_after_the_bound_the_large_site_replaces_merged_work_which_is_kept(is_full):
    run = Unequal([LARGE, SMALL], steps=400, timeouts={"recovery": 40}).run(20)
    run.take_over(5, 90, 0)
    merged = run.run(110).tokens_of(1)
    run.fill_disk(0, 1000 * is_full)
    assert run.run(250 if is_full else 140).tokens_of(0) > 100_000 and merged > 700
    kept = [one for one in run.syncer.saves if "replaced" in one["state"]]
    if is_full:
        assert not kept and run.said(["No checkpoint of those could be written"])
    else:
        assert min(one[1] for one in kept[0]["theta"]) >= merged
        assert run.said([f"kept as the checkpoint of step {kept[0]['state']['progress']},"])


def test_small_sites_do_not_use_up_the_schedule_while_the_large_site_pauses():
    run = Unequal([LARGE, SMALL], steps=400).run(40)
    run.pause(0, 100)
    assert status(run.run(135))["progress"] < 50


def test_a_large_site_that_was_only_cut_off_brings_its_tokens():
    run = Unequal([LARGE, SMALL], steps=160).run(20)
    run.cut_link(0, 100)
    assert status(run.run(115))["progress"] < 30 and run.said(["only small learners train"])
    assert run.run().check().tokens_of(0) > 140_000 and run.machines["1000"].batch < 170


@pytest.mark.parametrize(("batch", "later_s"), [(1000, 0.0), (1000, 3.0), (600, 2.4), (200, 3.0)])
def test_a_site_that_returns_while_rounds_are_open_keeps_the_work_of_its_outage(batch, later_s):
    run = Unequal([LARGE, (batch, 1.0)], steps=120).run(20)
    for site in (0, 1):
        run.change_link(site, 0.2)
        run.cut_link(site, 60 + site * later_s)
    lost = run.run().check().syncer.events("lost")
    assert not [row for row in lost if row["tokens"] > 30 * batch]


@pytest.mark.parametrize("cut_later_s", [4, 14], ids=["late for its round", "replaced"])
def test_a_site_keeps_its_outage_although_the_first_merge_goes_without_it(cut_later_s):
    run = Unequal([LARGE, (200, 1.0)], steps=160).run(20)
    for site in (0, 1):
        run.change_link(site, 0.2)
    run.cut_link(0, 80)
    run.run(20 + cut_later_s).cut_link(1, 81 - cut_later_s)
    assert run.run(145).tokens_of(1) > 100 * 200


def test_equal_sites_whose_files_are_copied_one_by_one_all_keep_their_work():
    run = Unequal([LARGE] * 3, steps=160).run(20)
    run.take_over(5, 35, 55, 75)
    run.run(130)
    assert min(map(run.tokens_of, range(3))) > 90_000
    assert not run.syncer.warnings


def test_a_crash_neither_sets_a_budget_back_nor_shows_as_lost_tokens():
    run = Unequal([LARGE, SMALL], steps=140, budget_tokens=140_000).run(100)
    run.take_over(5)
    shown = status(run.run(130))
    assert shown["progress"] > 100 and shown["learners"]["1000"]["tokens_merged"] > 100_000
    assert run.run().check().machines["1000"].batch < 175
    syncer = run.syncer
    saved = syncer.saved["state"]
    summary = summarize([*syncer.tape, saved | {"event": "checkpoint", "t_s": run.now}])
    assert total_of(summary, "tokens_merged") == pytest.approx(saved["tokens_merged"], abs=1)


def test_the_schedule_waits_for_a_large_site_beyond_the_bound_of_a_recovery():
    run = Unequal([LARGE, QUICK], steps=100, timeouts={"recovery": 5}).run(20)
    run.evict(0, 50)
    waiting = status(run.run(65))
    assert waiting["progress"] < 30 and "1000 is lost" in str(waiting["problems"])
    assert not status(run.run(80))["warnings"]


def test_revoking_the_large_site_ends_every_wait_for_it():
    run = Unequal([LARGE, SMALL], steps=160).run(20)
    run.take_over(5, 10_000, 0)
    assert status(run.run(35))["awaited"] == ["1000"]
    run.syncer.core.run.attendance.revoke("1000", run.now)
    shown = status(run.run(50))
    assert shown["merges"] > 5 and shown["progress"] > 20 and not shown["problems"]


def test_a_small_site_moves_the_clock_once_the_large_one_is_given_up():
    run = Unequal([LARGE, SMALL], steps=60, timeouts={"recovery": 40}).run(20)
    run.replace_machine(0, 10_000)
    assert run.run(130).is_over and run.now > 90
    ((percent, thousands),) = run.named(r"1000 was absent.* (\d+)% of the expected (\d+),")
    assert 15 < percent < 35 and 50 <= thousands <= 61


class LargeSiteIsQueued(Unequal):
    def start(self, site, spec):
        if site == 0 or self.now > 60:
            super().start(site, spec)
        else:
            self.queued = spec


def test_a_large_site_that_is_queued_from_the_start_is_missed_aloud():
    plan = {"planned": ["1000", "1001"], "timeouts": {"start": 3}}
    run = LargeSiteIsQueued([SMALL, LARGE], steps=100, **plan).run(1)
    run.syncer.core.run.attendance.explain("1001", "queued")
    assert "1001 is queued" not in str(status(run.run(8))["warnings"])
    assert "1001 is queued. Its size is unknown" in str(status(run.run(30))["warnings"])
    run.restart_syncer(0, 1)
    run.run(70).start(1, run.queued)
    assert not status(run.run(85))["warnings"]
    ((percent, thousands),) = run.run().named(r"fell short.* (\d+)% of the expected (\d+),")
    assert 20 < percent < 40 and 85 <= thousands <= 105


def test_a_small_site_makes_no_quorum_that_would_overwrite_the_large_site():
    run = Unequal([LARGE, SMALL], steps=100).run(20)
    run.change_link(0, 0.6)
    lost = [row for row in run.run().check().syncer.events("lost") if row["t_s"] > 20]
    assert not [row for row in lost if (row["learner"], row["cause"]) == ("1000", "absent")]


def test_a_smaller_successor_moves_the_clock_at_once():
    run = Unequal([LARGE, SMALL], steps=60).run(20)
    run.sizes[0] = SMALL
    run.replace_machine(0, 2)
    assert run.run(75).is_over


@pytest.mark.parametrize("syncers", [1, 2])
def test_weights_that_a_site_has_saved_count_like_living_ones(syncers):
    run = Unequal([LARGE], syncers, steps=140).run(20)
    run.take_over(100)
    run.run(100).evict(0, 40)
    assert run.run().check().tokens_of(0) > 125_000 and run.now < 200
    assert not run.syncer.warnings


def test_saved_weights_do_not_undo_a_rollback():
    run = Unequal([LARGE], steps=140).run(80)
    run.evict(0, 20)
    run.roll_back(80)
    assert run.run(130).tokens_of(0) < 30_000 and status(run)["progress"] < 35


def lose_a_rollback(outage_s):
    run = Unequal([LARGE], checkpoint_every_s=10).run(100)
    syncer, mirror = run.syncer, list(run.syncer.saves)
    run.roll_back(70)
    step = syncer.saved["state"]["progress"]
    run.run(120).restart_syncer(0, outage_s)
    syncer.saves = mirror
    return run, step


def test_a_rollback_need_not_be_repeated_once_the_sites_weights_have_replaced_the_model():
    run, _ = lose_a_rollback(200)
    assert not status(run.run(350))["problems"] and run.said(["so do not repeat it"])


def test_a_rollback_that_the_mirror_lacks_is_a_problem_that_names_its_step():
    run, step = lose_a_rollback(5)
    (problem,) = status(run.run(140))["problems"]
    assert f"--to-step {step}`" in problem
    assert 50 <= run.named(r"again hold about (\d+),\d+ tokens")[0][0] <= 80


def test_a_mistake_in_the_rules_for_merges_is_named_in_tokens(monkeypatch):
    is_richer = worth.is_richer
    monkeypatch.setattr(
        worth,
        "is_richer",
        lambda run, member, *rest: member.learner != "1000" and is_richer(run, member, *rest),
    )
    run = Unequal([LARGE, SMALL], timeouts={"recovery": 40}).run(20)
    run.judge.usual = 10**9
    run.take_over(5, 90, 0)
    ((thousands,),) = run.run(150).named(r"1000 came with about (\d+),\d+ tokens more")
    assert 85 <= thousands <= 110


@pytest.mark.parametrize("steps", [150, 4000, 100_000])
def test_a_crash_that_all_learners_survive_lacks_nothing_under_a_budget(steps):
    """The longer the schedule is, the more of the run's steps pass in one step of a learner."""
    run = Unequal([LARGE, LARGE], steps=steps, budget_tokens=300_000).run(70)
    run.restart_syncer(0, 10)
    assert run.run().syncer.done.status == "finished" and not run.said(["lacks"])


def test_a_second_crash_before_the_recovery_merge_does_not_prolong_a_budget():
    run = Unequal([LARGE], steps=120, budget_tokens=120_000).run(40)
    run.restart_syncer(0, 40)
    while run.syncer.epoch < 2 or not run.syncer.core.run.training:
        run.run(run.heap[0][0])
    run.run(run.now + 1.5).restart_syncer(0, 200)
    assert run.run().check().machines["1000"].batch <= 1.1 * 120 + 3 * run.sync_every


@each_seed(slow=5, once_failed=[1798989558, 1799032612, 1799032630])
def test_drawn_fleets_of_unequal_sites_under_a_budget(seed):
    run = drawn_unequal(seed, has_budget=True)
    print(run.plan)
    run.run().check()


ONCE_FAILED = [1798962600, 1799032610, 1799100004, 1799512916, 1799512972]


@each_seed(quick=1, slow=10, once_failed=ONCE_FAILED)
def test_drawn_fleets_of_unequal_sites(seed):
    run = drawn_unequal(seed)
    print(run.plan)
    run.run().check()


def test_a_checkpoint_that_is_kept_for_good_has_fragments_of_about_one_step():
    run = Unequal([LARGE, LARGE], steps=140, keep_every_tokens=2000).run(20)
    run.restart_syncer(0, 60)
    kept = [one["theta"] for one in run.run().syncer.saves if "snapshot" in one["state"]]
    steps = [[weights[0].item() / 1000 for weights in theta] for theta in kept]
    assert max(max(held) - min(held) for held in steps) <= 2 * run.sync_every


def test_a_slow_survivor_is_not_said_to_lack_the_steps_that_its_schedule_skips():
    run = Unequal([LARGE, (1000, 3.0)], steps=600, parameters=10**9).run(40)
    run.restart_syncer(0, 400)
    run.replace_machine(0, 400)
    assert not run.run(540).said(["lacks the steps"])
    assert run.tokens_of(1) > 0.9 * 1000 * 440 / 3


def test_a_site_that_is_cut_off_during_the_recovery_adds_its_later_work_to_all_fragments_or_none():
    run = Unequal([LARGE, LARGE], steps=300, parameters=10**9).run(20)
    run.take_over(40, 0, 0)
    run.until_uploaded(8).cut_link(1, 120)
    held = [weights[1].item() for weights in run.run().syncer.theta]
    assert max(held) - min(held) < 90 * 1000  # the 120 steps offline are in no fragment alone


@pytest.mark.parametrize("is_richer", [False, True])
def test_a_site_that_returns_during_the_recovery_is_in_all_fragments_or_in_none(is_richer):
    run = Unequal([LARGE, (800, 1.0)], steps=260, parameters=10**9).run(20)
    run.take_over(120, 0, 36)  # the recovery begins after 30 s, and takes a step for a fragment
    run.pause(0, 118 if is_richer else 0)  # for nearly all of the outage
    run.run(175)
    held = [weights[1].item() for weights in run.run(220).syncer.theta]
    outage = 800 * 120  # the late site's tokens in that time
    assert [tokens > outage for tokens in held] == [is_richer] * len(held)
    run.run().check()
