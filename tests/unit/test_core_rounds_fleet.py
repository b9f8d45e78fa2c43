"""First tests of the real core, part 1: who is in a round, when it opens and closes.

Fleets in virtual time (`tests/fleet.py`): the ledger's identity and invariant, growing versions and
bounded state are checked there after every event of every test. Times are steps of the fastest.
"""

from __future__ import annotations

import itertools
from statistics import mean

import pytest

from tests.fleet import Fleet
from tests.fleet_learner import Spec

pytestmark = pytest.mark.unit


def fleet(specs: list[Spec], timeouts: dict | None = None, **algorithm) -> Fleet:
    settings = {"fragments": 4, "sync_every": 8, "quorum": 1, **algorithm}
    return Fleet(specs, 0, algorithm=settings, timeouts=timeouts or {})


def finished(played: Fleet) -> dict:
    ledgers = played.run().finish()
    assert played.done is not None and played.done.status == "finished"
    return ledgers


def merges(played: Fleet, since: float = 0.0, until: float = 1e9) -> list[dict]:
    return [e for e in played.events("merge") if since < e["t_s"] < until and not e["last"]]


def contributors(played: Fleet, since: float, until: float) -> float:
    return mean(len(event["contributors"]) for event in merges(played, since, until))


def openings(played: Fleet, since: float = 0.0) -> list[float]:
    return [e["t_s"] for e in played.events("round_open") if e["t_s"] > since]


@pytest.mark.parametrize("min_learners", [None, 1])
def test_staggered_start_with_everyone_in_the_quorum(min_learners) -> None:
    specs = [Spec(start=start, steps=80, latency=0.1) for start in (0.0, 11.0, 23.0)]
    played = fleet(specs, quorum="all", min_learners=min_learners)
    finished(played)
    (start,) = played.events("start")
    assert len(start["training"]) == (min_learners or 3)
    # [live learners instead of those training: stops for ever at the first joiner]
    assert contributors(played, 30, 80) == 3
    assert len(merges(played, 30, 80)) >= 20
    assert not [e for e in played.events("round_cancelled") if e["t_s"] < 80]


@pytest.mark.parametrize(("rule", "shares"), [("tokens", (2 / 3, 1 / 3)), ("uniform", (0.5, 0.5))])
def test_weights_of_a_learner_of_half_speed(rule, shares) -> None:
    played = fleet([Spec(steps=160), Spec(step_s=2.0, steps=80)], quorum="all", weights=rule)
    finished(played)  # also checks the ledger: every token once, whatever it weighs
    rows = [e["weights"] for e in merges(played, 40, 140) if len(e["weights"]) == 2]
    assert len(rows) >= 20
    found = [mean(row[i] / sum(row) for row in rows) for i in (0, 1)]
    assert found == pytest.approx(shares, abs=0.03)


@pytest.mark.parametrize("wait", ["never", "overlap"])
def test_a_pull_that_crosses_an_upload_is_no_reason_to_send_it_again(wait) -> None:
    """Uploads of 5 s, pulls repeated every 2 s, and under `wait: overlap` one for each upload."""
    specs = [Spec(steps=60, transfer=5.0, down=0.0, latency=0.2) for _ in range(2)]
    played = fleet(specs, {"pull_least": 2.0}, quorum="all", wait=wait, overlap=8, sync_every=24)
    played.random.random = lambda: 1.0
    finished(played)
    assert played.counts["Contributed"] > 4 and played.sent_twice == []


def test_die_and_rejoin_inside_an_open_round() -> None:
    played = fleet([Spec(), Spec(step_s=7.0, steps=30)], quorum=2)

    def kill_inside(f: Fleet) -> None:
        rounds = [r for r in f.core.run.book.open.values() if "0" in r.contributions]
        if f.now > 40 and rounds:
            f.kill("1", back_after=1.0)
            f.hooks.clear()

    played.hooks.append(kill_inside)
    finished(played)
    (dead,) = played.events("dead")
    rejoined = [e for e in played.events("join") if e["learner"] == "1"][-1]
    assert rejoined["generation"] == 2
    closed = next(e for e in played.events("merge") if e["t_s"] >= dead["t_s"])
    assert closed["contributors"] == ["0"] and closed["t_s"] < dead["t_s"] + 1
    assert "1" not in {
        e["learner"]
        for e in played.events("contribution")
        if e["generation"] == 2 and e["round"] <= closed["round"]
    }
    later = merges(played, rejoined["t_s"] + 20)
    assert any(event["contributors"] == ["0", "1"] for event in later)


def test_two_lost_pulls_cost_time_only() -> None:
    played = fleet([Spec(steps=60)])
    played.at(20.1, lambda _: setattr(played, "drop_pulls", 2))
    finished(played)
    assert played.drop_pulls == 0
    slowest = max(event["quorum_s"] for event in merges(played))
    patience = 4 + 1  # 4 median steps + RTT
    assert patience < slowest <= 2 * patience + 3
    assert not [e for e in played.events("round_cancelled") if e["t_s"] < 60]


@pytest.mark.parametrize("how", ["dies", "finishes", "pauses"])
def test_rounds_go_on_without_the_leader(how) -> None:
    leader = Spec(steps=60 if how == "finishes" else 120)
    played = fleet([leader, Spec(step_s=2.5, steps=90)], fragments=8, timeouts={"finish": 90.0})
    if how == "dies":
        played.at(60.0, lambda _: played.kill("0"))
    elif how == "pauses":
        played.at(60.0, lambda _: played.pause("0", 60.0))
    finished(played)
    during = [t for t in openings(played) if 60 < t < 120]
    gaps = [b - a for a, b in zip([60.0, *during], during, strict=False)]
    # [tied to the leader's count: no round for 151 steps]; a follower is at most 8 steps behind
    assert max(gaps) <= 2.5 * 9 + 3
    assert mean(gaps[4:]) < 2.5 * 1.6
    # [half of the tokens of slow learners never merged]
    assert all("1" in event["contributors"] for event in merges(played, 90, 120))
    lost = [e for e in played.events("lost") if e["learner"] == "1" and 90 < e["t_s"] < 120]
    assert {event["cause"] for event in lost} <= {"overlap"}


def test_last_step_with_a_pull_pending() -> None:
    """H = 8: a round opens as the last step ends; its pull meets a finishing learner."""
    played = fleet([Spec(steps=40, latency=1.5), Spec(steps=40, latency=1.5)], quorum=2)
    ledgers = finished(played)
    assert {event["cause"] for event in played.events("lost")} <= {"overlap", "absent"}
    for rows in ledgers.values():
        for row in rows:
            assert row["processed"] == 400 and row["pending"] == 0
    handed_in = [e for e in played.events("contribution") if e["final"]]
    assert {e["verdict"] for e in handed_in} == {"accepted"}
    assert {e["learner"] for e in handed_in} == {"0", "1"}


def test_one_fragment_every_two_steps() -> None:
    with_rtt = fleet([Spec(steps=60), Spec(steps=60)], fragments=1, sync_every=2, quorum=2)
    finished(with_rtt)
    at_once = fleet(
        [Spec(steps=60, latency=0.0)], fragments=1, sync_every=2, quorum=1, grace_rule="none"
    )
    finished(at_once)
    assert len(merges(with_rtt)) >= 60 / 4  # one round of a fragment at a time: every 3 to 4 steps
    assert len(merges(at_once)) >= 28


@pytest.mark.parametrize(("rtt", "paper_most"), [(0.5, 7.8), (3.0, 1.5)])
def test_eighteen_percent_apart_is_no_reason_to_be_left_out(rtt, paper_most) -> None:
    """4 + 4 learners; contributors of 8 [paper's rule 7.2 and 1.0, lateness 8.0 at each]."""

    def play(rule: str) -> Fleet:
        steps = [1.0] * 4 + [1.18] * 4
        specs = [Spec(step_s=s, steps=300, latency=rtt / 2, jitter=0.05) for s in steps]
        played = fleet(specs, fragments=8, sync_every=16, grace_rule=rule, grace_cap=4.0)
        return played.run(64)

    paper, lateness = play("paper"), play("lateness")
    assert contributors(paper, 40, 64) <= paper_most
    assert contributors(lateness, 40, 64) >= 7.5
    # nobody is delayed: as many rounds, and the fastest has made as many steps
    assert len(merges(lateness)) >= 0.9 * len(merges(paper))
    assert lateness.current["0"].steps >= paper.current["0"].steps - 3


@pytest.mark.slow
@pytest.mark.parametrize("rtt", [0.5, 3.0])
def test_a_slower_learner_answers_every_pull_at_one_round_a_step(rtt) -> None:
    """P = H: a round a step of the leader, so 1.18 pulls a step of the slower four."""
    specs = [Spec(step_s=s, steps=200, latency=rtt / 2) for s in [1.0] * 4 + [1.18] * 4]
    played = fleet(specs, fragments=12, sync_every=12, grace_cap=4.0).run(120)
    assert contributors(played, 60, 120) > 7.7


@pytest.mark.parametrize("fault", ["restart of the syncer", "pause"])
@pytest.mark.parametrize(("overlap", "merge_s"), [(1, 0.0), (2, 1.5)])
def test_a_learner_that_has_become_later_is_waited_for_again(fault, overlap, merge_s) -> None:
    """On a fast link it hears that the round has closed before its step ends, and sends nothing."""
    specs = [Spec(start=start, latency=0.02) for start in (0.0, 0.2)]
    played = fleet(specs, overlap=overlap)
    played.merge_s = merge_s
    played.advance(20)
    if fault == "pause":
        played.pause("0", 3.6)
    else:
        played.kill_syncer(3)
    assert contributors(played.run(90), 50, 90) > 1.8


def test_three_continents_and_a_straggler() -> None:
    """[contributors of 8: paper's rule 3.6, lateness 7.7; a 10x straggler is left out]."""
    specs = [Spec(steps=300, latency=(0.25, 0.75, 1.5)[i % 3], jitter=0.05) for i in range(8)]
    rules = {}
    for rule in ("paper", "lateness"):
        played = fleet(specs, fragments=8, sync_every=16, grace_rule=rule, grace_cap=4.0).run(64)
        rules[rule] = contributors(played, 40, 64)
    assert rules["paper"] < 4.5 and rules["lateness"] > 7
    with_straggler = [*specs[:4], Spec(step_s=10.0, steps=30, latency=0.25)]
    played = fleet(with_straggler, fragments=8, sync_every=16, grace_cap=4.0).run(90)
    assert 3.5 < contributors(played, 60, 90) < 4.5
    assert mean(event["grace_s"] for event in merges(played, 60, 90)) < 4.0


@pytest.mark.parametrize(
    ("rtt", "transfer", "h_most"), [(3.0, 0.0, 25), (10.0, 0.0, 25), (1.0, 2.0, 50)]
)
def test_effective_h_at_long_round_trips_and_slow_links(rtt, transfer, h_most) -> None:
    """[⌈τP/H⌉ in flight instead: H = 24 becomes 46 at RTT 3, 129 at RTT 10; without a bound queues
    grow to 50 steps]. A transfer of 2 steps carries half of the 24 fragments in 24 steps."""
    spec = Spec(steps=1000, latency=rtt / 2, transfer=transfer)
    played = fleet([spec], fragments=24, sync_every=24)
    played.run(260)
    times = [event["t_s"] for event in merges(played, 150) if event["fragment"] == 3]
    assert max(b - a for a, b in itertools.pairwise(times)) <= h_most
    waits = [event["quorum_s"] for event in merges(played, 200)]
    assert max(waits) <= rtt + 2 * transfer + 4


def test_a_slow_downlink_gets_the_newest_only() -> None:
    """One learner receives a fragment in 5 steps [without conflation: 259-step-old values]."""
    played = fleet([Spec(steps=300), Spec(steps=300, down=5.0)])
    played.run(300)
    made = {tuple(e["version"]) + (e["fragment"],): e["t_s"] for e in merges(played)}
    ages = [
        time - made[(*version, p)]
        for time, p, version, _ in played.current["1"].applied
        if (*version, p) in made
    ]
    assert len(ages) > 30
    assert max(ages) <= 5.0 * (4 + 2)  # P fragments one after the other
    assert max(ages[-8:]) <= max(ages[:16]) + 5.0  # it does not grow
