"""First tests of the real core, part 2: cuts, kills, restarts of the syncer, the end of a run.

Fleets in virtual time (`tests/fleet.py`): the ledger's identity and invariant, growing versions and
bounded state are checked there after every event of every test. Times are steps of the fastest.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from functools import partial

import pytest

from dd_lightning.protocol.messages import Closed, Refused
from tests.fleet import Fleet, of_a_large_model
from tests.fleet_learner import Spec
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


def fleet(specs: list[Spec], **algorithm) -> Fleet:
    settings = {"fragments": 4, "sync_every": 8, "quorum": 1, **algorithm}
    timeouts = {"rejoin": 30.0, "heartbeat": 2.0, "lease": 10.0}
    return Fleet(specs, 0, algorithm=settings, timeouts=timeouts)


def finished(played: Fleet) -> dict:
    ledgers = played.run().finish()
    assert played.done is not None and played.done.status == "finished"
    return ledgers


def causes(played: Fleet, learner: str | None = None) -> set[str]:
    return {e["cause"] for e in played.events("lost") if learner in (None, e["learner"])}


def total(ledgers: dict, what: str, learners: Iterable[str] | None = None) -> int:
    return sum(row[what] for name in learners or ledgers for row in ledgers[name])


def checkpoint_at(played: Fleet, time: float) -> None:
    played.at(time, played.core.request_checkpoint)


def test_restore_ten_merges_back_is_an_average_not_a_momentum_step() -> None:
    """[through .7/.9 momentum instead: loss .275 -> 3.19]"""
    played = fleet([Spec(steps=160), Spec(steps=160)], quorum=2)
    checkpoint_at(played, 22.0)
    old = {}

    def kill_after_ten(f: Fleet) -> None:
        saved = f.saved["state"]["versions"][0][1] if f.saved and f.now > 22 else None
        if saved is not None and f.core.run.versions[0][1] >= saved + 10:
            old.update(
                {p: (f.saved["theta"][p].item(), f.saved["buffer"][p].item()) for p in range(4)}
            )
            f.kill_syncer(3.0)
            f.hooks.remove(kill_after_ten)

    played.hooks.append(kill_after_ten)
    heights = []

    def watch(f: Fleet) -> None:
        if f.epoch == 2 and f.syncer_up and not f.core.run.lineage.is_as_restored:
            heights.append(max(abs(theta.item()) for theta in f.theta))

    played.hooks.append(watch)
    finished(played)
    log = [merge for _, merge in played.merge_log if merge.epoch == 2]
    averages, steps = 0.0, 0.0
    for p in range(4):
        of_p = [merge for merge in log if merge.fragment == p]
        assert [merge.reanchor for merge in of_p] == [True] + [False] * (len(of_p) - 1)
        held = of_p[0].contributions
        assert len(held) == 2 and not any(h.header.payload.kind == "delta" for h in held)
        average = sum(h.weight * h.values[f"w{p:03d}"].item() for h in held)
        average /= sum(h.weight for h in held)
        theta, buffer = old[p]
        buffer = 0.9 * buffer + theta - average
        averages += average**2
        steps += (theta - 0.7 * (theta - average + 0.9 * buffer)) ** 2
    assert averages < 0.5 * steps, (averages, steps)
    # and nothing blows up later: momentum starts from zero
    assert max(heights) <= 2 * averages**0.5


def test_the_syncer_killed_inside_a_round() -> None:
    played = fleet([Spec(steps=100), Spec(steps=100, step_s=1.6)], quorum=2)
    checkpoint_at(played, 35.0)
    state = {}

    def kill_inside(f: Fleet) -> None:
        rounds = [r for r in f.core.run.book.open.values() if r.contributions and r.unanswered]
        if f.now > 45 and rounds:
            state["open"] = rounds[0].number
            f.kill_syncer(4.0)
            f.hooks.clear()

    played.hooks.append(kill_inside)
    ledgers = finished(played)
    opened = [(e["epoch"], e["round"]) for e in played.events("round_open")]
    assert opened == sorted(set(opened))  # no number twice, epochs in order
    checkpointed = played.saved["state"]["epoch"]
    assert checkpointed == 2
    in_two = [e for e in played.events("merge") if e["epoch"] == 2]
    first = {}
    for event in in_two:
        first.setdefault(event["fragment"], event)
    assert all(e["reanchor"] and len(e["contributors"]) == 2 for e in first.values())
    assert len(in_two) > 10 and sum(e["reanchor"] for e in in_two) == 4
    assert total(ledgers, "merged") > 0.6 * total(ledgers, "processed")
    joins = [e for e in played.events("join") if e["continues"]]
    assert [e["learner"] for e in joins] == ["0", "1"]


def test_a_restart_from_nothing_but_a_first_checkpoint() -> None:
    """Version 0 is checkpointed at once, so a syncer killed early has something to resume."""
    played = fleet([Spec(steps=60), Spec(steps=60)])
    played.at(15.0, lambda _: played.kill_syncer(2.0))
    ledgers = finished(played)
    assert played.epoch == 2
    assert total(ledgers, "processed") == 2 * 4 * 600  # nobody had to start again
    assert max(e["epoch"] for e in played.events("merge")) == 2


@pytest.mark.parametrize("seconds", [4.0, 25.0])
def test_one_silent_cut_is_one_rejoin(seconds) -> None:
    """RTT 1. [generations not fenced: 40 000 rejoins after one cut]."""
    played = fleet([Spec(steps=100), Spec(steps=100)])
    played.at(30.2, lambda _: played.cut("1", seconds, silent=True))
    ledgers = finished(played)
    joins = [e for e in played.events("join") if e["learner"] == "1"]
    lease_ran_out = seconds > 10
    assert len(joins) == 1 + lease_ran_out
    assert played.counts["Join"] <= 12
    assert played.counts["Rejoin"] <= 10
    assert total(ledgers, "processed") == 2 * 4 * 1000
    assert causes(played) <= {"overlap", "absent"}  # a cut loses no more than any late learner


def cut_in_an_upload(fault: Callable[[Fleet], None], wait: str = "never") -> tuple[Fleet, dict]:
    """The run, and the merge of the round in whose upload the fault strikes learner 1."""
    specs = [Spec(steps=60, transfer=1.5, latency=0.1)] * 2
    played = fleet(specs, quorum=2, fragments=1, sync_every=16, wait=wait, overlap=0)
    played.at(20.7, lambda _: fault(played))
    played.codec = "int4"
    finished(played)
    return played, played.events("merge")[0]


@pytest.mark.parametrize("wait", ["never", "overlap"])
def test_a_round_waits_a_little_for_the_rest_of_an_upload_that_was_cut(wait: str) -> None:
    played, merge = cut_in_an_upload(lambda played: played.cut("1", 2.0), wait)
    assert (merge["round"], merge["contributors"]) == (1, ["0", "1"])
    first, second = played.events("contribution")[:2]
    assert second["generation"] == 2 and second["step"] == first["step"]  # the same copy
    if wait == "overlap":  # and it stands still until that is merged
        assert not causes(played)


@pytest.mark.parametrize(("back_after", "waits_s"), [(None, 10.0), (3.0, 3.0)])
def test_but_neither_for_long_nor_for_another_process(back_after, waits_s) -> None:
    _, merge = cut_in_an_upload(lambda played: played.kill("1", back_after))
    assert merge["contributors"] == ["0"]
    assert merge["t_s"] == pytest.approx(20.8 + waits_s, abs=0.2)


def test_work_that_waits_in_a_round_is_not_lost_too_when_its_learner_joins_again() -> None:
    """It has overwritten that work meanwhile, and says so."""
    core = ScriptedCore(learners=2, quorum=2, fragments=2).started("0", "1").opened(1)
    sent = core.contribution("0", 1)
    core.receive("0", sent, payload="values")
    held = {"step": sent.step, "odometer": sent.odometer, "versions": ((1, 0),) * 2}
    core.join("0", "again", number=2, generation=1, continues=True, pending=((0, 0),) * 2, **held)
    core.receive("1", core.contribution("1", 1), payload="values")
    account = core.member("0").account
    assert (account.merged, account.lost) == ([sent.tokens, 0], [0, sent.tokens])


def test_a_joiner_cut_off_while_loading() -> None:
    played = fleet([Spec(steps=120), Spec(start=20.0, steps=60, transfer=1.5)])
    played.at(24.0, lambda _: played.cut("1", 6.0))
    finished(played)
    joins = [e for e in played.events("join") if e["learner"] == "1"]
    assert len(joins) == 2 and not any(e["continues"] for e in joins)
    trains = next(e for e in played.events("state") if e["learner"] == "1")
    assert trains["state"] == "training" and trains["t_s"] > 30 + 4 * 1.5
    before = [p for t, p, _, _ in played.current["1"].applied if t < trains["first_step_started_s"]]
    assert set(before) == set(range(4))  # all loaded before any step
    mine = [e for e in played.events("contribution") if e["learner"] == "1"]
    assert mine and all(e["t_s"] > trains["t_s"] and e["base_version"][0] == 1 for e in mine)
    assert [e for e in played.events("merge") if "1" in e["contributors"]]


def test_a_final_while_a_round_is_open() -> None:
    """Learner 0 finishes while rounds wait for learner 1: everything it holds is merged, once."""
    played = fleet([Spec(steps=44), Spec(steps=44, step_s=2.3)], quorum=2)
    open_then = []
    played.hooks.append(
        lambda f: (
            open_then.append(len(f.core.run.book.open))
            if any(m.state == "finishing" for m in f.core.run.members.values())
            else None
        )
    )
    finished(played)
    assert open_then and max(open_then) > 0
    finals = [e for e in played.events("contribution") if e["final"]]
    assert {e["learner"] for e in finals} == {"0", "1"}
    assert {e["verdict"] for e in finals} == {"accepted"}
    assert causes(played) == {"overlap"}


@pytest.mark.parametrize("steps", [23, 24, 25])
@pytest.mark.parametrize("quorum", [1, 2])
def test_a_learner_that_finishes_while_a_round_asks_it_loses_nothing(steps, quorum) -> None:
    specs = [Spec(steps=steps, latency=0.9, transfer=0.4), Spec(steps=50, latency=0.1)]
    played = fleet(specs, fragments=4, sync_every=12, quorum=quorum)
    finished(played)
    end_s = next(e["t_s"] for e in played.events("state") if e["state"] == "finishing")
    lost = [e for e in played.events("lost") if e["learner"] == "0" and e["t_s"] >= end_s]
    assert {e["cause"] for e in lost} <= {"overlap"}


def test_nothing_is_left_behind_at_the_end_of_a_short_run() -> None:
    """[without the final hand-in 11% of a 100-step run's tokens are never merged]"""
    played = fleet([Spec(steps=100, latency=0.0) for _ in range(3)], fragments=8, sync_every=24)
    ledgers = finished(played)
    assert total(ledgers, "lost") < 0.06 * total(ledgers, "processed")
    assert causes(played) <= {"overlap", "absent"}
    assert [e["round"] for e in played.events("round_open")] == list(
        range(1, len(played.events("round_open")) + 1)
    )


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_coalesced_versions_under_rebase_lose_nothing(seed) -> None:
    """[by a flag instead of `merged_upto`: tokens wrong in 152 of 200 runs]"""
    specs = [Spec(steps=90), Spec(steps=90, down=4.0 + seed, loss=0.05, repeat=0.1)]
    settings = {"fragments": 4, "sync_every": 8, "quorum": 1, "apply": "rebase"}
    played = Fleet(specs, seed, algorithm=settings)
    ledgers = finished(played)
    versions = [v for _, p, v, _ in played.current["1"].applied if p == 0]
    skipped = [b[1] - a[1] for a, b in itertools.pairwise(versions)]
    assert max(skipped) > 1  # versions were coalesced
    # No apply loses work. The last merge goes without the learner that the rounds have left out.
    assert {(row["learner"], row["cause"]) for row in played.events("lost")} == {("1", "unsent")}
    assert total(ledgers, "merged") + total(ledgers, "lost") == 2 * 4 * 900


@pytest.mark.parametrize("apply", ["overwrite", "rebase", "mix"])
def test_a_killed_learner_loses_what_it_had_not_handed_in(apply) -> None:
    played = fleet([Spec(steps=100), Spec(steps=100)], apply=apply)
    played.at(50.3, lambda _: played.kill("1", back_after=2.0, from_step=40))
    ledgers = finished(played)
    dead = [e for e in played.events("lost") if e["cause"] == "dead"]
    assert dead and {e["learner"] for e in dead} == {"1"}
    # at most what one round trip through H steps leaves pending, per fragment
    assert max(e["tokens"] for e in dead) <= 10 * (8 + 4)
    assert total(ledgers, "processed", ["0"]) == 4 * 1000


def test_a_learner_that_has_missed_several_merges_takes_the_current_values() -> None:
    played = fleet([Spec(steps=150), Spec(steps=150)])
    played.at(30.2, lambda _: played.cut("1", 60.0))
    finished(played)
    rejoin = [e for e in played.events("join") if e["learner"] == "1"][-1]
    assert rejoin["continues"]
    again = [e for e in played.events("apply") if e["learner"] == "1" and e["t_s"] > rejoin["t_s"]]
    first = [e for e in played.events("contribution") if e["learner"] == "1"]
    after = next(e for e in first if e["t_s"] > rejoin["t_s"])
    assert again[0]["t_s"] < after["t_s"]  # Θ first, then work on top of it
    assert "absent" in causes(played, "1")


def test_a_learner_back_in_time_contributes_before_it_takes_anything() -> None:
    played = fleet([Spec(steps=120), Spec(steps=120)])
    played.at(30.2, lambda _: played.cut("1", 4.0))
    finished(played)
    bases = {
        (e["round"], e["base_version"][1])
        for e in played.events("contribution")
        if e["learner"] == "1" and e["verdict"] == "accepted"
    }
    made = {e["round"]: e["version"][1] for e in played.events("merge")}
    assert {made[number] - 1 - base for number, base in bases} == {0, 1}  # merges that it lacked
    assert causes(played, "1") <= {"overlap", "absent"}


def test_a_final_that_came_too_late_is_asked_for_again_but_pulls_nothing_back() -> None:
    """Rounds follow each other faster than a hand-in takes: what the learner hands in is too old
    until the other has finished. Then it hands in what is left, on the newest version."""
    specs = [Spec(steps=44, latency=0.6, transfer=0.3), Spec(steps=80, latency=0.0)]
    played = fleet(specs, fragments=6, sync_every=2, apply="mix", grace_rule="none")
    finished(played)
    finals = [e for e in played.events("contribution") if e["final"] and e["learner"] == "0"]
    assert {e["verdict"] for e in finals[:6]} == {"late"}
    made = {e["round"]: e["version"][1] for e in played.events("merge")}
    accepted = [e for e in finals if e["verdict"] == "accepted"]
    assert sorted(e["fragment"] for e in accepted) == list(range(6))
    assert all(e["base_version"][1] == made[e["round"]] - 1 for e in accepted)
    assert "unsent" not in causes(played)
    left = next(e["t_s"] for e in played.events("leave") if e["learner"] == "0")
    last = next(e["t_s"] for e in played.events("leave") if e["learner"] == "1")
    assert left <= last + 10  # one more question and its answer; not at `timeouts.flush`


@pytest.mark.parametrize("apply", ["overwrite", "rebase"])
def test_unasked_contributions_ahead_of_the_syncer_are_handed_in(apply) -> None:
    """`wait: overlap`, a learner that runs ahead of what the syncer has opened, then finishes."""
    specs = [Spec(steps=22, step_s=1.3, latency=0.0, transfer=1.0)]
    played = fleet(specs, fragments=6, sync_every=2, overlap=2, wait="overlap", apply=apply)
    finished(played)
    assert "unsent" not in causes(played)


def test_waiting_learners_follow_a_schedule_that_has_moved_on() -> None:
    """Both give up waiting for a third and train on, long before the first round."""
    algorithm = {"fragments": 4, "sync_every": 8, "wait": "overlap", "min_learners": "all"}
    specs = [Spec(steps=100), Spec(steps=100), Spec(steps=50, start=95.0)]
    played = Fleet(specs, algorithm=algorithm, timeouts={"start": 200.0})
    played.run().finish()
    merged = [e["t_s"] for e in played.events("merge") if not e["last"]]
    assert len(merged) > 25
    assert max(later - earlier for earlier, later in itertools.pairwise(merged)) < 10


def test_who_has_contributed_to_a_cancelled_round_is_told() -> None:
    core = ScriptedCore(2, quorum="all", on_lost_quorum="wait").started("0", "1").opened(1)
    core.receive("0", core.contribution("0", 1))
    core.core.disconnected("1", core.now)
    core.carry_out()
    assert [closed.round for closed in core.sent("0", Closed)] == [(1, 1)]


def test_a_resumed_run_whose_other_learners_never_return_ends() -> None:
    played = fleet([Spec(steps=60), Spec(steps=200)], quorum=2)
    checkpoint_at(played, 40.0)
    played.at(58.0, lambda _: played.kill("1"))
    played.at(58.1, lambda _: played.kill_syncer(3.0))
    played.run()
    assert played.done is not None and played.epoch == 2


@pytest.mark.parametrize("wait", ["never", "overlap"])
def test_whose_last_work_is_merged_while_it_is_cut_off_leaves_once_it_is_back(wait: str) -> None:
    played = fleet([Spec(steps=30, latency=0.1), Spec(steps=60, latency=0.1)], quorum=1, wait=wait)

    def cut(f: Fleet) -> None:
        if any("0" in held for held in f.core.run.book.final_inbox.values()):
            f.hooks.remove(cut)
            f.cut("0", 20.0)

    played.hooks.append(cut)
    finished(played)
    assert cut not in played.hooks
    (left,) = [leave["t_s"] for leave in played.events("leave") if leave["learner"] == "0"]
    assert left < 70  # of timeouts.flush = 90


def test_a_resumed_run_waits_for_a_learner_that_had_died_before() -> None:
    """The others finish as soon as the syncer is back."""
    played = fleet([Spec(steps=30), Spec(steps=60)], quorum=1)
    played.at(20.0, lambda _: played.kill("1", back_after=30.0))
    checkpoint_at(played, 25.0)
    played.at(31.0, lambda _: played.kill_syncer(6.0))
    ledgers = finished(played)
    assert ledgers["1"][0]["merged"] > 0
    assert played.events("join")[-1]["learner"] == "1"


@pytest.mark.parametrize("resumed", [False, True])
def test_a_planned_learner_may_come_when_the_others_have_finished(resumed: bool) -> None:
    played = fleet([Spec(steps=20), Spec(steps=20, start=50.0)], quorum=1)
    if resumed:
        checkpoint_at(played, 8.0)
        played.at(10.0, lambda _: played.kill_syncer(3.0))
    played.run()
    assert played.done is not None and played.done.status == "finished"
    assert [join["learner"] for join in played.events("join")][-1] == "1"


@pytest.mark.parametrize("apply", ["overwrite", "rebase", "mix"])
@pytest.mark.parametrize("seed", range(4))
def test_a_syncer_killed_before_its_first_checkpoint_starts_over_from_the_survivors(
    apply: str, seed: int
) -> None:
    """Merges of the first epoch are undone (`rollback`); what the survivors hold goes on."""
    settings = {"fragments": 4, "sync_every": 8, "quorum": 1, "apply": apply}
    timeouts = {"rejoin": 30.0, "heartbeat": 2.0, "lease": 10.0}
    specs = [Spec(steps=100, latency=0.1), Spec(steps=100, start=0.7, latency=0.3)]
    played = Fleet(specs, seed, algorithm=settings, timeouts=timeouts)

    def kill(now: float) -> None:
        played.saves.clear()
        played.kill_syncer(3.0)

    played.at(11.0 + 7.3 * seed, kill)
    ledgers = finished(played)
    assert played.epoch == 2 and "rollback" in causes(played)
    merges = [merge for _, merge in played.merge_log if merge.epoch == 2]
    for p in range(4):  # nobody's work since is thrown away: Θ is their average first
        assert [m.reanchor for m in merges if m.fragment == p][:2] == [True, False]
    assert total(ledgers, "merged") > 0.5 * total(ledgers, "processed")


def test_a_resumed_syncer_to_which_nobody_returns_ends_as_failed() -> None:
    played = fleet([Spec(steps=60)])

    def kill_all(now: float) -> None:
        played.kill("0")
        played.kill_syncer(3.0)

    played.at(20.0, kill_all)
    played.run()
    assert played.done is not None and played.done.status == "failed"
    assert "within timeouts.resume = 120 s" in played.done.reason
    assert played.now == pytest.approx(143.0, abs=2.0)


def test_a_syncer_that_stays_serves_a_second_fit_and_ends_when_nobody_comes() -> None:
    algorithm = {"fragments": 4, "sync_every": 8, "quorum": 2}
    specs = [Spec(steps=60), Spec(steps=60)]
    played = Fleet(specs, algorithm=algorithm, timeouts={"stay": 50.0})
    for learner in "01":
        played.at(100.0 + int(learner), partial(played.start, learner, is_refit=True))
    ledgers = finished(played)
    joins = {(row["learner"], row["generation"]): row for row in played.events("join")}
    assert joins["0", 2]["start_step"] == joins["1", 2]["start_step"] == 0
    assert {row["processed"] for row in ledgers["0"]} == {2 * 60 * specs[0].tokens}
    left_s = max(row["t_s"] for row in played.events("leave"))
    assert played.now == pytest.approx(left_s + 50.0, abs=2.0)


def test_a_syncer_killed_after_everyone_was_released_ends_as_finished() -> None:
    """Nobody comes back; the checkpoint on which they were released knows that they are done."""
    played = fleet([Spec(steps=60), Spec(steps=60)], quorum=2)

    def kill_once_all_left(f: Fleet) -> None:
        if f.done is None and all(life.ended for life in f.lives) and f.lives:
            f.hooks.remove(kill_once_all_left)
            f.kill_syncer(1.0)

    played.hooks.append(kill_once_all_left)
    ledgers = finished(played)
    assert played.epoch == 2 and "had finished" in played.done.reason
    assert total(ledgers, "pending") == 0 and causes(played) <= {"overlap", "absent"}


@pytest.mark.slow
@pytest.mark.parametrize("spec", [Spec(step_s=100.0, steps=60), Spec(transfer=90.0, steps=3000)])
def test_rounds_wait_as_long_as_a_step_and_an_upload_take(spec: Spec) -> None:
    """Above timeouts.round; how long an upload takes is known once one has come."""
    played = fleet([spec, spec], quorum=2, fragments=2, sync_every=6)
    finished(played)
    merges, cancelled = played.events("merge"), played.events("round_cancelled")
    assert len(merges) > 10 and len(cancelled) <= 5  # three until that is known, two at the end
    assert all(len(merge["contributors"]) == 2 for merge in merges[:-2])


def test_the_operator_hears_where_no_contribution_ever_comes_in_time() -> None:
    core = ScriptedCore(learners=1, quorum=1, fragments=2).started("0")
    while len(core.events("round_cancelled")) < 8:
        core.step("0")
        core.advance(40.0, beats=("0",), stepping=True)
    assert ["rounds in a row" in warning.text for warning in core.warnings] == [False, True]
    assert "trains, but none of its last" in core.warnings[0].text


def test_rounds_that_the_last_learner_leaves_behind_are_no_reason_to_warn() -> None:
    played = fleet([Spec(steps=20)], fragments=6, sync_every=2, wait="overlap", overlap=1)
    finished(played)
    assert len(played.events("round_cancelled")) == 6
    assert not [text for text in played.warnings if "rounds in a row" in text]


@pytest.mark.parametrize("steps", [30, 200])
def test_a_resumed_run_goes_on_as_soon_as_its_last_learner_is_back(steps: int) -> None:
    played = fleet([Spec(steps=20), Spec(steps=steps)], quorum=1, clock="own")
    checkpoint_at(played, 10.0)
    played.at(15.0, lambda _: played.kill_syncer(8.0))
    played.at(16.0, lambda _: played.cut("1", 17.0))
    finished(played)
    back, start = (played.events(kind) for kind in ("join", "start"))
    assert back[-1]["t_s"] <= start[-1]["t_s"] < back[-1]["t_s"] + 5.0
    assert played.events("leave")[0]["t_s"] < back[-1]["t_s"] + 10.0


def test_the_first_merge_after_a_restart_is_of_all_who_are_back() -> None:
    """It replaces what each did meanwhile; they finish their first step one after the other."""
    specs = [Spec(steps=40, step_s=20.0, start=start) for start in (0.0, 5.0, 12.0)]
    played = fleet(specs, quorum=1)
    checkpoint_at(played, 200.0)
    played.at(300.0, lambda _: played.kill_syncer(3.0))
    finished(played)
    first = next(e for e in played.events("round_open") if e["epoch"] == 2)
    assert len(first["roster"]) == 3


@pytest.mark.parametrize("seconds", [60.0, 400.0])
def test_an_outage_at_the_syncer_is_no_end_of_the_run(seconds: float) -> None:
    """One learner had finished long before; the others train on meanwhile."""
    played = fleet([Spec(steps=20), Spec(steps=600), Spec(steps=600)])
    for learner in ("1", "2"):
        played.at(60.0, lambda _, learner=learner: played.cut(learner, seconds))
    played.run()
    assert played.done is not None
    is_short = seconds < played.config.timeouts.resume
    assert played.done.status == ("finished" if is_short else "failed")


def test_a_newcomer_takes_the_data_slot_of_a_learner_that_is_gone_for_good() -> None:
    core = ScriptedCore(learners=2, config={"timeouts": {"rejoin": 30.0}}).started("0", "1")
    core.core.disconnected("0", core.now)
    core.join("2")
    assert "data slots are taken" in core.sent("2", Refused)[0].reason  # it may come back
    core.advance(31.0, beats=("1",), stepping=True)
    core.join("3")
    assert core.member("3").data_slot == 0 and core.core.run.arrivals.slots == {"1": 1, "3": 0}


def large(monkeypatch, specs: list[Spec]) -> Fleet:
    """As of billions of parameters: the syncer has room for few fragments at a time."""
    of_a_large_model(monkeypatch)
    played = fleet(specs, fragments=24, sync_every=24)
    played.merge_s, played.codec = 4.0, "int4"
    return played


@pytest.mark.parametrize("steps", [60, 64])
def test_the_last_work_on_a_large_model_comes_by_and_by_and_none_is_lost(monkeypatch, steps):
    """The far learner needs longer than timeouts.flush for it, the near one no time at all."""
    near, far = Spec(steps=60, step_s=10.0), Spec(steps=steps, step_s=10.0, transfer=5.0)
    played, held = large(monkeypatch, [near, far]), []

    def count(_) -> None:
        run = played.core.run
        in_rounds = sum(round_.holds("0", 1) for round_ in run.book.all())
        held.append(in_rounds + sum("0" in inbox for inbox in run.book.final_inbox.values()))

    played.hooks.append(count)
    finished(played)
    assert "unsent" not in causes(played)
    assert max(held) == 7  # of 24, in four bits


def test_a_finished_learner_hands_in_all_of_a_large_model_if_no_round_comes_soon(monkeypatch):
    played = large(
        monkeypatch, [Spec(steps=40), Spec(steps=5, step_s=30.0), Spec(steps=5, step_s=30.0)]
    )
    finished(played)
    assert "unsent" not in causes(played, "0")


def test_a_learner_alone_in_a_second_fit_is_not_told_that_the_others_have_finished() -> None:
    played = Fleet([Spec(steps=100)], algorithm={"fragments": 2}, timeouts={"stay": 50.0})
    played.at(130.0, partial(played.start, "0", is_refit=True))
    finished(played)
    assert [life.steps for life in played.lives] == [100, 100]
