"""Fleets whose links carry from 0.03 to 10 times what they need, and change."""

import itertools
import math
import random

import pytest

from dd_lightning.protocol.bandwidth.link_plan import (
    FULL,
    LADDER,
    Allowance,
    allowance_for,
    merged_share,
)
from dd_lightning.protocol.bandwidth.links import Direction, Link
from dd_lightning.protocol.learner_core import NOTHING_HELD
from tests.draws import each_seed, in_turn
from tests.fleet import of_a_large_model
from tests.fleet_bounds import check_bounds
from tests.fleet_learner import Spec
from tests.fleet_plans import ALL_FAULTS, Fault, strike
from tests.support.fleet_links import LinkFleet

pytestmark = pytest.mark.property
slow = pytest.mark.slow


def fleet_of(*links, steps=120, size=12, seed=0, **algorithm):
    """Each link is the steps that a fragment in 4 bits takes: (up, down)."""
    specs = [Spec(steps=steps, latency=0.02, transfer=up, down=down) for up, down in links]
    algorithm = {"fragments": size, "sync_every": size, "apply": "auto", **algorithm}
    return LinkFleet(specs, seed, algorithm=algorithm)


def link_of(fleet, learner):
    return fleet.core.run.links.of(fleet.core.run.members[learner])


def change_link(fleet, at_s, learner, up, down):
    fleet.at(at_s, lambda _: vars(fleet.specs[learner]).update(transfer=up, down=down))


def late_since(fleet, time_s):
    rows, end_s = fleet.events("contribution"), fleet.lives[0].finished_s or math.inf
    return [row for row in rows if row["verdict"] != "accepted" and time_s < row["t_s"] < end_s]


GOOD = (0.1, 0.1)


def test_the_allowance_fits_the_link_and_uses_half_of_it():
    for step in range(200):
        full_s = 0.96 * 1.02**step
        assert 0.48 <= allowance_for(full_s, 1.0).traffic * full_s <= 0.95


def test_noise_around_a_threshold_changes_nothing():
    assert allowance_for(0.9, 1.0, FULL) == FULL
    assert allowance_for(0.9, 1.0, Allowance(2)) == Allowance(2)


@pytest.mark.parametrize("allowance", LADDER, ids=str)
def test_turns_keep_their_distance_and_reach_every_fragment(allowance):
    for fragments in (1, 7, 12, 24):
        cycles = 2 * math.ceil(1 / allowance.share) + 1
        turns = [n for n in range(cycles * fragments) if allowance.has_turn(n, fragments)]
        assert min(b - a for a, b in itertools.pairwise(turns)) >= int(1 / allowance.share)
        assert len({n % fragments for n in turns}) == fragments


def test_a_link_moves_down_at_once_and_up_only_as_far_as_it_has_kept_up():
    direction, allowed = Direction(), []
    for bits in (1, 4, 4, 1, 4, 2, 4):
        direction.allow(Allowance(bits), patience=3)
        allowed.append(direction.allowance.bits)
    assert allowed == [1, 1, 1, 1, 1, 1, 2]


@pytest.mark.parametrize("held", [[], [NOTHING_HELD] * 3 + [(1, 0)]], ids=["new", "reconnected"])
def test_a_cut_does_not_wait_for_a_learner_that_is_downloading_its_first_weights(held):
    fleet = fleet_of(GOOD, (0.1, 3.0), size=4)
    fleet.first_size = 8.0
    fleet.run(11).core.run.members["1"].outbox.arrived.update(enumerate(held))
    fleet.at(12, fleet.cut_taker.request)
    assert list(fleet.run(16).cuts.done["c1"].manifest["learners"]) == ["0"]


def test_full_buffers_do_not_make_a_thin_uplink_look_faster_or_its_downlink_slower():
    link = Link(Direction(Allowance(1), full_s=3.0), Direction(full_s=0.1))
    assert [link.latency_s(link.up, rtt_s) for rtt_s in (0.0, 0.03, 1.0)] == [0.0, 0.03, 0.03]
    assert link.latency_s(link.down, 1.0) == 1.0


def test_good_links_are_merged_exactly_as_under_int4():
    auto, named = (fleet_of(GOOD, (0.8, 0.5), steps=48, codec=c).run() for c in ("auto", "int4"))
    assert auto.theta == named.theta and not auto.events("link")


@pytest.mark.parametrize(
    ("link", "up", "down"),
    [
        ((1.5, 0.1), Allowance(2), FULL),
        ((0.1, 3.0), FULL, Allowance(1)),
        ((6.0, 6.0), Allowance(1, 1 / 2), Allowance(1, 1 / 2)),
    ],
)
def test_a_thin_link_is_merged_on_time_and_holds_up_nobody(link, up, down, monkeypatch):
    of_a_large_model(monkeypatch)
    fleet = fleet_of(GOOD, link, steps=180).run()
    assert (link_of(fleet, "1").up.allowance, link_of(fleet, "1").down.allowance) == (up, down)
    assert any(f"sends {up.bits} bit" in note for note in fleet.core.run.notices.notes)
    assert fleet.share_merged("1") > 0.7 and fleet.share_merged("0") > 0.85
    assert not late_since(fleet, 60) and fleet.warnings == []
    assert fleet.now < 187 and fleet.core.run.merges > 170 and fleet.lives[0].together


@slow
@pytest.mark.parametrize(
    ("bandwidth", "both_ways"), in_turn([10, 1.2, 0.9, 0.5, 0.25, 0.125, 0.06, 0.03], [False, True])
)
def test_the_merged_share_is_what_the_rule_predicts(bandwidth, both_ways, monkeypatch):
    of_a_large_model(monkeypatch)
    monkeypatch.setattr("tests.fleet.MOST_EVENTS", 10**6)
    link = (1 / bandwidth, 1 / bandwidth if both_ways else 0.1)
    fleet = fleet_of(GOOD, link, steps=10**6, size=24).run(40 / bandwidth + 100)
    account, began_s = fleet.core.run.members["1"].account, fleet.now
    merged, lost = sum(account.merged), sum(account.lost)
    fleet.advance(480)
    merged, lost = sum(account.merged) - merged, sum(account.lost) - lost
    up, down = (allowance_for(one, 1.0) for one in link)
    delay = 1 + link[0] * up.traffic / up.share + link[1] * down.traffic / down.share
    assert merged / (merged + lost) == pytest.approx(merged_share(delay, 24, up, down), abs=0.1)
    assert merged > 0.7 * 480 * 240  # of the tokens of this time; work does not just pile up
    assert lost < 0.2 * merged and not late_since(fleet, began_s)


def test_equally_thin_links_take_the_same_turns():
    fleet = fleet_of((8.0, 0.1), (8.2, 0.1), steps=200).run()
    merges = [row for row in fleet.events("merge") if 25 < row["t_s"] < 195]
    assert len(merges) > 30 and all(len(row["contributors"]) == 2 for row in merges)
    assert min(map(fleet.share_merged, "01")) > 0.8


@pytest.mark.parametrize(
    ("links", "steps", "warns"),
    [
        ([(8.0, 0.1)] * 2, 200, True),
        ([GOOD, (8.0, 0.1)], 200, True),
        ([GOOD, GOOD, (8.0, 0.1)], 200, False),
        ([(8.0, 0.1)] * 2, 2000, False),
    ],
)
def test_a_run_says_early_when_its_links_leave_too_few_merges(links, steps, warns):
    said = " ".join(fleet_of(*links, steps=steps).run(60).warnings)
    assert ("not expected to beat one site" in said) == warns


@pytest.mark.parametrize(("busy_s", "warns"), [(1.0, False), (30.0, True)])
def test_a_busy_moment_of_a_quick_run_is_no_reason_to_give_it_up(busy_s, warns):
    specs = [Spec(steps=300, step_s=0.02, latency=0.001, transfer=0.005, down=0.005) for _ in "01"]
    fleet = LinkFleet(specs, 0, algorithm={"fragments": 12, "sync_every": 12, "apply": "auto"})
    for learner in "01":
        change_link(fleet, 0.3, learner, 0.2, 0.2)
        change_link(fleet, 0.3 + busy_s, learner, 0.005, 0.005)
    rows = fleet.run().events("warning")
    assert any("not expected to beat one site" in row["text"] for row in rows) == warns


def test_a_link_that_recovers_gets_the_main_copy_again():
    fleet = fleet_of(GOOD, GOOD, steps=150)
    change_link(fleet, 20, "1", 3.0, 3.0)
    change_link(fleet, 80, "1", 0.2, 0.2)
    assert link_of(fleet.run(79), "1").down.allowance == Allowance(1)
    assert not link_of(fleet.run(), "1").part.takes_turns and not link_of(fleet, "1").part.kept
    assert fleet.lives[1].together and fleet.share_merged("1") > 0.75


def test_thin_downlinks_share_one_copy_and_never_get_a_fragment_whole_again():
    fleet = fleet_of(*[GOOD] * 5, steps=1000, size=4)
    for learner in range(1, 5):
        change_link(fleet, 9 * learner, str(learner), 0.1, 2.0 + learner / 10)
    fleet.run(110)
    assert [len(one.copies.values) for one in fleet.walks.values()] == [1] * 4
    assert {codec for at_s, _, codec in fleet.downloads if at_s > 1} == {"int4", "keyframe", "int1"}
    assert {codec for at_s, who, codec in fleet.downloads if at_s > 90 and who != "0"} == {"int1"}


@pytest.mark.parametrize(("was_measured", "most"), [(True, 9), (False, 4)])
def test_full_downloads_do_not_queue_before_a_thin_link_is_known(was_measured, most, monkeypatch):
    of_a_large_model(monkeypatch)
    fleet = fleet_of(GOOD, (16.0, 16.0), size=24).run(0.9)  # the first weights took no time
    if not was_measured:  # as where the learner has held them
        link_of(fleet, "1").down = Direction()
    sent = [codec for at_s, who, codec in fleet.run(70).downloads if who == "1" and at_s > 1]
    assert 0 < sent.count("int4") <= most and link_of(fleet, "1").down.allowance.share < 1


def test_first_weights_that_take_minutes_are_sent_once():
    specs = [Spec(steps=1, down=10.0)]
    fleet = LinkFleet(specs, algorithm={"fragments": 4}, stands_for=10**8)
    fleet.first_size = 8.0
    assert len(fleet.run(320).downloads) == 4


def test_a_far_learner_is_merged_without_any_setting():
    fleet = fleet_of(GOOD, GOOD)
    fleet.specs["1"].latency = 2.5
    assert fleet.run().share_merged("1") > 0.8 and fleet.share_merged("0") > 0.85


def test_under_a_named_codec_a_thin_link_keeps_its_bits_and_stays_out_of_the_last_merge():
    fleet = fleet_of(GOOD, (6.0, 6.0), codec="int4").run()
    assert not fleet.events("link") and fleet.last_merge_s < 130
    assert all(row["contributors"] == ["0"] for row in fleet.events("merge")[-12:])
    assert any("algorithm.codec=auto" in text for text in fleet.warnings)


def test_equally_thin_links_all_take_part_in_a_restart():
    fleet = fleet_of((1.5, 0.1), (1.5, 0.1), size=4, steps=90)
    fleet.at(20, fleet.core.request_checkpoint)
    fleet.at(22, lambda _: fleet.kill_syncer(2))
    merges = fleet.run().events("merge")
    assert {tuple(row["contributors"]) for row in merges if row["reanchor"]} == {("0", "1")}


def test_the_last_merge_waits_for_a_majority_that_needs_no_turns():
    fleet = fleet_of(GOOD, (1.5, 0.1), (1.5, 0.1), size=4, steps=40).run()
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")} and fleet.now < 50


def test_a_finished_learner_waits_for_as_long_as_the_last_uploads_of_the_quorum_advance():
    specs = [Spec(steps=2, latency=0.02, transfer=up, down=0.1) for up in (0.1, 12.0)]
    algorithm = {"fragments": 8, "sync_every": 8, "quorum": 2, "codec": "int4"}
    fleet = LinkFleet(specs, algorithm=algorithm, timeouts={"flush": 36.0, "round": 36.0}).run()
    assert fleet.now > 72 and all(life.together for life in fleet.lives)


def test_overhead_does_not_keep_a_link_thin_after_a_busy_spell():
    fleet = fleet_of((0.01, 0.01), (0.3, 0.01), size=4, steps=90)
    fleet.size_of = lambda _: 1.0  # fewer bits save no time
    for spec in fleet.specs.values():
        spec.step_s, spec.latency = 0.1, 0.0
    change_link(fleet, 2, "1", 0.06, 0.01)
    assert (
        link_of(fleet.run(5), "1").part.takes_turns
        and not link_of(fleet.run(), "1").part.takes_turns
    )


def test_a_restarted_syncer_does_not_wait_for_a_thin_uplink():
    fleet = fleet_of(GOOD, (6.0, 0.1), steps=160)
    fleet.at(40, fleet.core.request_checkpoint)
    fleet.at(42, lambda _: fleet.kill_syncer(2))
    merges = fleet.run().events("merge")
    assert max(row["t_s"] for row in merges if row["reanchor"]) < 90
    assert sum("1" in row["contributors"] for row in merges if row["epoch"] == 2) > 20


def test_a_checkpoint_before_the_first_round_of_a_restart_keeps_the_thin_links():
    fleet = fleet_of(GOOD, (6.0, 0.1), steps=160)
    fleet.at(40, fleet.core.request_checkpoint)
    fleet.at(42, lambda _: fleet.kill_syncer(2))
    fleet.run(46)
    assert fleet.core.run.recovery.is_under_way
    assert list(fleet.core.state()["links"]) == ["1"]


@each_seed(
    quick=2, slow=5, once_failed=[1798962565, 1798962590, 1799417300, 1799417306, 1799501701]
)
def test_the_account_is_exact_and_nothing_grows_while_links_change_and_machines_fail(
    seed, monkeypatch
):
    draw = random.Random(seed)
    if seed % 2:
        of_a_large_model(monkeypatch)

    def link():
        return tuple(0.1 * 333 ** draw.random() for _ in "ud")

    links = [draw.choice([GOOD, link(), link()]) for _ in range(draw.randint(2, 4))]
    apply = draw.choice(["auto", "auto", "overwrite", "rebase", "mix"])
    fleet = fleet_of(
        *links, size=draw.choice([4, 8]), seed=seed, apply=apply, quorum=draw.choice([1, 1, 2])
    )
    for learner, spec in fleet.specs.items():
        spec.step_s, spec.jitter = draw.choice([1, 1, 1, 2.5]), 0.1
        spec.loss, spec.repeat = draw.choice([0, 0, 0.03]), draw.choice([0, 0, 0.1])
        change_link(fleet, draw.uniform(0, 120), learner, *link())
        fault = Fault(draw.uniform(5, 150), draw.choice(ALL_FAULTS), learner, draw.uniform(1, 20))
        fleet.at(fault.time, lambda _, fault=fault: strike(fleet, fault))
    while fleet.done is None and fleet.now < 100_000:
        fleet.advance(max(20, fleet.now / 4))
        check_bounds(fleet)
    for rows in fleet.finish().values():
        assert all(row["processed"] == row["merged"] + row["lost"] for row in rows)


def test_a_first_upload_that_takes_minutes_is_not_blamed_on_a_firewall():
    specs = [Spec(steps=400, latency=0.02, transfer=100.0, down=0.1) for _ in range(2)]
    fleet = LinkFleet(specs, algorithm={"preset": "auto"}, stands_for=10**9).run(130)
    assert fleet.lives[0].steps > 100 and not any("firewall" in one for one in fleet.warnings)


@pytest.mark.parametrize("helped", [{"step_s": 2.0}, {"transfer": 1.5}], ids=["slow", "thin"])
def test_a_learner_with_a_head_start_is_merged_while_the_others_are_silent(helped):
    specs = [Spec(steps=72, latency=0.02, **own) for own in ({}, {}, helped)]
    fleet = LinkFleet(specs, algorithm={"preset": "auto", "fragments": 12, "sync_every": 12})
    for name in "01":
        fleet.at(40, lambda _, name=name: fleet.cut(name, 20, silent=True))
    fleet.run().finish()
    alone = [row for row in fleet.events("merge") if row["contributors"] == ["2"]]
    assert alone and alone[0]["quorum_s"] + alone[0]["grace_s"] < 8  # they count as lost after 10


@pytest.mark.parametrize(
    ("size", "round_trip_steps"), [(12, 0.45), (12, 0.95), (24, 1.4), (24, 2.9)]
)
def test_no_distance_falls_between_the_grace_window_and_a_head_start(size, round_trip_steps):
    latencies = (0.01, 0.01, 0.01, round_trip_steps / 2)
    specs = [Spec(steps=144, latency=one, jitter=0.3) for one in latencies]
    fleet = LinkFleet(specs, algorithm={"preset": "auto", "fragments": size, "sync_every": size})
    fleet.run().finish()
    merges = [row for row in fleet.events("merge") if 24 < row["t_s"] < 130]
    assert sum("3" in row["contributors"] for row in merges) > 0.85 * len(merges)
