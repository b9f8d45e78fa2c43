"""The syncer has room for one float32 fragment of each learner: who waits for it, and how long."""

from __future__ import annotations

from itertools import pairwise
from unittest import mock

import pytest
from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.safeguards.guard import NON_FINITE
from tests.fleet import Fleet, MessageFault, Spec, of_a_large_model
from tests.fleet_checks import held_bytes
from tests.scripted_core import TOKENS, ScriptedCore

pytestmark = pytest.mark.unit
DELTA = msg.Payload(codec="int4", kind="delta", parts=(), num_bytes=520, digest="0")
VALUES = msg.Payload(codec="none", kind="values", parts=(), num_bytes=4000, digest="0")


@pytest.fixture(autouse=True)
def large(monkeypatch):
    of_a_large_model(monkeypatch)


def contribute(core: ScriptedCore, learner: str, number: int, payload=DELTA, **change) -> None:
    core.receive(learner, replace(core.contribution(learner, number), payload=payload, **change))


def after_a_first_round(*learners: str) -> ScriptedCore:
    """The syncer knows how small a difference is, and that two rounds should be open at once."""
    core = ScriptedCore(len(learners), quorum="all", max_in_flight="auto")
    core.started(*learners).opened(1).advance(3.0, beats=learners)
    for learner in learners:
        contribute(core, learner, 1)
    return core


def asked_whole(core: ScriptedCore, learner: str) -> list[int]:
    return [pull.round for pull in core.sent(learner, msg.Pull) if pull.values]


def test_a_pull_for_a_whole_fragment_waits_until_the_learner_s_others_are_merged() -> None:
    core = after_a_first_round("0", "1").opened(3)
    contribute(core, "0", 2)
    core.core.run.fragments.kept_from[0] = 1
    contribute(core, "0", 3, base=(1, 0))
    core.advance(10.0, beats=("0", "1"), stepping=True)
    assert asked_whole(core, "0") == []
    contribute(core, "1", 2)
    core.advance(5.0, beats=("0", "1"), stepping=True)
    assert set(asked_whole(core, "0")) == {3}


def test_last_rounds_pass_over_a_fragment_whose_place_a_later_one_has_taken() -> None:
    core = after_a_first_round("0").opened(2)
    contribute(core, "0", 2)
    core.member("0").versions = list(core.core.run.versions)  # it has applied both
    core.steps["0"] += 1
    steps = core.steps["0"]
    core.receive("0", msg.Finish(generation=1, step=steps, odometer=TOKENS * steps))
    first, second = [pull.round for pull in core.sent("0", msg.Pull) if pull.final]
    core.core.run.fragments.kept_from[0] = 1
    contribute(core, "0", first, base=(1, 0), final=True)
    contribute(core, "0", second, final=True)
    assert asked_whole(core, "0") == [first + 2]
    contribute(core, "0", first + 2, VALUES, final=True)
    assert [merge.round for merge in core.merges][-2:] == [second, first + 2]


def test_a_withheld_fragment_is_asked_for_as_it_is_held_also_after_a_cancelled_round() -> None:
    core = ScriptedCore(2, quorum="all", on_lost_quorum="wait").started("0", "1")
    core.member("0").withheld, core.member("0").held_pull = {0}, {0}
    core.member("0").versions[0] = (1, 0)
    contribute(core.opened(1), "0", 1, VALUES)
    core.core.disconnected("1", core.now)
    core.join("1", number=2)
    core.step("1")
    core.opened(2)
    for learner in ("0", "1"):
        contribute(core, learner, 2, VALUES)
    assert [row["round"] for row in core.events("round_cancelled")] == [1]
    assert core.opened(3).sent("0", msg.Pull)[-1].base == msg.HELD


def test_a_learner_that_is_to_reload_gets_what_was_withheld() -> None:
    core = ScriptedCore(1).started("0")
    core.member("0").withheld = {0, 1}
    core.core.refuse_payload("0", core.contribution("0", 1), NON_FINITE, core.now)
    core.receive("0", msg.Progress(generation=1, step=1, odometer=10, reloading=True))
    assert not core.member("0").withheld and core.member("0").outbox.waiting


def test_the_last_work_of_a_killed_process_is_merged_before_the_next_one_needs_the_room() -> None:
    fleet = Fleet([Spec(steps=45), Spec(steps=100)], algorithm={"fragments": 4, "sync_every": 80})
    fleet.at(50, lambda _: fleet.kill("0", 1.0, 30))
    fleet.run(until=58)
    assert [row["contributors"] for row in fleet.events("merge") if row["last"]] == [["0"]]
    fleet.run().finish()


def with_and_without_room(specs: list[Spec], codec: str, fault=None, **algorithm) -> list[Fleet]:
    """For the whole model. The fleet's checks see to the room after every event."""
    fleets = []
    for least in (10**9, 1):
        with mock.patch("dd_lightning.protocol.room.LEAST_ELEMENTS", least):
            fleet = Fleet(specs, algorithm={"fragments": 12, "sync_every": 12} | algorithm)
            fleet.codec, fleet.merge_s = codec, 0.3
            if fault is not None:
                fault(fleet)
            fleet.run().finish()
        fleets.append(fleet)
    return fleets


def lost(fleet: Fleet) -> int:
    return sum(row["tokens"] for row in fleet.events("lost") if row["cause"] != "overlap")


def loses_no_more(specs: list[Spec], codec: str, fault=None, **algorithm) -> Fleet:
    """Than with room for the whole model."""
    ample, tight = with_and_without_room(specs, codec, fault, **algorithm)
    assert lost(tight) <= lost(ample) + 5 * Spec().tokens
    return tight


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_a_learner_that_is_back_after_long_is_soon_merged_in_every_fragment(codec) -> None:
    specs = [Spec(steps=90, latency=0.5, transfer=0.3) for _ in range(3)]
    _, tight = with_and_without_room(specs, codec, lambda f: f.at(10, lambda _: f.cut("2", 36)))
    merges = [row for row in tight.events("merge") if 46 < row["t_s"] < 46 + 3 * 12]
    assert len({row["fragment"] for row in merges if "2" in row["contributors"]}) == 12


@pytest.mark.parametrize("codec", ["none", "bf16"])
def test_last_work_that_waits_for_room_is_not_overwritten(codec) -> None:
    specs = [Spec(steps=steps, latency=0.1, transfer=0.5) for steps in (30, 70, 70)]
    loses_no_more(specs, codec, fragments=24, sync_every=24)


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["never", "overlap"])
@pytest.mark.parametrize("codec", ["none", "int4"])
def test_rare_rounds_cost_nobody_its_work_and_later_ones_keep_their_time(codec, wait) -> None:
    specs = [Spec(steps=steps, step_s=10.0) for steps in (25, 80, 80)]
    fleet = loses_no_more(specs, codec, sync_every=120, wait=wait)  # a round in 100 s
    opened = [row["t_s"] for row in fleet.events("round_open") if row["roster"]]
    assert len(opened) >= 7
    assert max(later - earlier for earlier, later in pairwise(opened)) < 111


@pytest.mark.parametrize(
    ("fault", "algorithm"),
    [
        (lambda f: f.at(29, lambda _: f.pause("1", 300)), {}),
        (lambda f: None, {"quorum": 2, "on_lost_quorum": "wait"}),
    ],
    ids=["the other validates", "the other is no quorum"],
)
def test_a_finished_learner_gets_rounds_of_its_own_where_no_others_come(fault, algorithm) -> None:
    fleet = loses_no_more([Spec(steps=30), Spec(steps=200)], "int4", fault, **algorithm)
    (left_s,) = [row["t_s"] for row in fleet.events("leave") if row["learner"] == "0"]
    assert left_s < 30 + fleet.config.timeouts.flush


def test_a_finished_learner_is_told_to_stay_through_steps_longer_than_its_patience() -> None:
    fleet = loses_no_more([Spec(steps=14, step_s=30.0), Spec(steps=4, step_s=200.0)], "none")
    assert fleet.counts["Stay"]


def test_it_stays_though_most_words_of_that_are_lost() -> None:
    fleet = loses_no_more(
        [Spec(steps=14, step_s=30.0), Spec(steps=4, step_s=200.0)],
        "none",
        lambda f: f.message_faults.append(MessageFault("Stay", "lose", left=10**6, every=2)),
    )
    assert fleet.counts["Stay"] > 2


# ---------------------------------------------------------------- learners that send unasked

STREAMING = {"wait": "overlap", "quorum": "all", "grace_rule": "none", "overlap": 3}
SLOW_LINKS = [Spec(steps=48, latency=0.3, transfer=0.4) for _ in range(3)]


def regular_merges(fleet: Fleet) -> list[tuple]:
    """Who contributed what, as long as all train."""
    return [
        (merge.round, [(one.header.step, one.header.base, *one.values.values()) for one in taken])
        for _, merge in fleet.merge_log
        if (taken := merge.contributions) and merge.round < 44
    ]


def finished_s(fleet: Fleet) -> float:
    return max(row["t_s"] for row in fleet.events("state") if row["state"] == "finishing")


@pytest.mark.parametrize("codec", ["none", "bf16", "int4"])
def test_the_room_changes_no_value_of_a_synchronous_run(codec) -> None:
    ample, tight = with_and_without_room(SLOW_LINKS, codec, **STREAMING)
    assert len(regular_merges(tight)) == 43 and regular_merges(tight) == regular_merges(ample)
    assert not ample.counts["RoomUpTo"] and not tight.sent_twice and not lost(tight)
    if codec == "int4":  # only the first round is waited for: its size is not known before
        assert finished_s(tight) <= finished_s(ample) + 1.0


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_whole_fragments_come_one_by_one_to_a_restarted_synchronous_run(codec) -> None:
    def restart(fleet: Fleet) -> None:
        fleet.at(25, lambda _: fleet.core.request_checkpoint(fleet.now))
        fleet.at(27, lambda _: fleet.kill_syncer(2.0))

    _, tight = with_and_without_room(SLOW_LINKS, codec, restart, **STREAMING)
    first = [row for row in tight.events("merge") if row["epoch"] == 2][:12]
    assert [row["contributors"] for row in first] == [["0", "1", "2"]] * 12


@pytest.mark.parametrize("every", [1, 2, 3])
def test_lost_words_of_room_cost_a_synchronous_run_little_time_and_nothing_else(every) -> None:
    fault = MessageFault("RoomUpTo", "lose", left=10**6, every=every)
    ample, tight = with_and_without_room(
        SLOW_LINKS, "none", lambda f: f.message_faults.append(fault), **STREAMING
    )
    assert fault.seen and regular_merges(tight) == regular_merges(ample)
    assert finished_s(tight) < finished_s(ample) + tight.config.timeouts.round


def test_a_learner_that_gave_up_waiting_and_ran_ahead_answers_the_earlier_rounds() -> None:
    """It has done all its steps before the first round opens, and copied fragments on its way."""
    specs = [Spec(steps=20), Spec(steps=20, start=90.0)]
    algorithm = {"fragments": 4, "sync_every": 8} | STREAMING
    fleet = Fleet(specs, algorithm=algorithm, timeouts={"start": 200.0})
    fleet.run().finish()
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")}


def test_a_synchronous_round_does_not_wait_for_a_learner_whose_last_life_is_in_it() -> None:
    specs = [Spec(steps=45), Spec(steps=100, step_s=1.3)]
    fleet = Fleet(specs, algorithm={"fragments": 4, "sync_every": 80} | STREAMING)
    fleet.at(60, lambda _: fleet.kill("0", 1.0, 20))
    fleet.run().finish()
    third = fleet.events("merge")[2]
    assert third["contributors"] == ["0", "1"] and third["t_s"] - third["opened_s"] < 5


def test_a_long_wait_for_room_is_no_pause() -> None:
    specs = [Spec(steps=24, latency=0.1, transfer=2.0, down=0.3) for _ in range(2)]
    fleet = Fleet(specs, algorithm={"fragments": 12, "sync_every": 12} | STREAMING)
    fleet.merge_s = 11.0
    fleet.run().finish()
    assert "paused" not in {row["state"] for row in fleet.events("state")} and not lost(fleet)


def test_a_cut_is_taken_of_a_synchronous_run_that_mostly_waits() -> None:
    specs = [Spec(steps=24, transfer=8.0, down=1.0) for _ in range(2)]
    fleet = Fleet(specs, algorithm={"fragments": 4, "sync_every": 4} | STREAMING)
    fleet.at(80, lambda now: fleet.cut_taker.request(now))
    fleet.run().finish()
    assert [row["state"] for row in fleet.events("cut")][-1] == "done"


def synchronous(*learners: str) -> ScriptedCore:
    """Round 1 is merged, so the size of a difference is known; nobody has applied it yet."""
    core = ScriptedCore(len(learners), quorum="all", max_in_flight="auto", wait="overlap")
    core.started(*learners)
    for learner in learners:
        core.member(learner).versions = list(core.core.run.versions)
        contribute(core, learner, 1, unasked=True)
    return core


def allowed(core: ScriptedCore, learner: str = "0") -> int:
    return core.sent(learner, msg.RoomUpTo)[-1].round


def apply(core: ScriptedCore, learner: str, fragment: int) -> None:
    step, version = core.steps[learner], core.core.run.versions[fragment]
    counts = {"odometer": TOKENS * step, "steps": 0, "tokens": 0, "tokens_before": 0}
    core.receive(learner, msg.Applied(1, step=step, fragment=fragment, version=version, **counts))


def test_a_small_place_is_kept_only_where_a_difference_is_sure_to_do() -> None:
    core = synchronous("0")
    assert allowed(core) == 2  # round 3 might begin at the version before
    apply(core, "0", 0)
    assert allowed(core) == 3
    core.opened(2)
    assert allowed(core) == 3  # round 4 might begin before round 2


def test_a_pull_does_not_take_the_place_of_an_earlier_round() -> None:
    core = synchronous("0", "1").opened(3)
    assert allowed(core) == 2 and [pull.round for pull in core.sent("0", msg.Pull)][-1] == 2
    for learner in ("0", "1"):
        contribute(core, learner, 2, unasked=True)
    assert core.sent("0", msg.Pull)[-1].round == 3


def test_a_learner_that_waits_is_told_again_how_far_it_may_send() -> None:
    core = synchronous("0")
    said = len(core.sent("0", msg.RoomUpTo))
    core.receive("0", msg.Progress(1, step=1, odometer=TOKENS, state="waiting"))
    core.receive("0", msg.Progress(1, step=1, odometer=TOKENS, state="waiting", ping=1))
    assert len(core.sent("0", msg.RoomUpTo)) == said + 1


def test_what_an_ended_generation_sent_ahead_takes_no_room() -> None:
    core = synchronous("0", "1")
    apply(core, "0", 0)
    core.steps["0"] += 1
    contribute(core, "0", 3, unasked=True)
    assert held_bytes(core.core.run)["0"]
    core.core.disconnected("0", core.now)
    assert not held_bytes(core.core.run)["0"]


def test_a_place_that_a_finished_learner_has_no_work_for_is_free() -> None:
    core = synchronous("0", "1")
    core.receive("0", msg.Finish(1, step=1, odometer=TOKENS))
    assert core.core.rounds.room.awaits(core.member("0"))
    core.receive("0", msg.Nothing(1, epoch=1, round=4, fragment=1, odometer=TOKENS))
    assert not core.core.rounds.room.awaits(core.member("0"))
