"""What the syncer's core does by itself in a long run: checkpoints and their mirror, stalls,
learners that nobody planned, and learners that have been with another syncer."""

from __future__ import annotations

import pytest

from dd_lightning.protocol import actions as act
from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.learner_link import Fail, LearnerLink, Reconnect
from dd_lightning.protocol.run_state import Start
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import TENSORS, ScriptedCore

pytestmark = pytest.mark.unit


def scripted(learners: int = 1, epoch: int = 1, **start) -> ScriptedCore:
    driven = ScriptedCore(learners)
    driven.core = SyncerCore(driven.config, run_id="r", epoch=epoch, start=Start(**start))
    return driven


def count(driven: ScriptedCore, kind: type) -> int:
    return sum(isinstance(action, kind) for action in driven.actions)


def problems(driven: ScriptedCore) -> list[str]:
    return driven.core.status(driven.now)["problems"]


def merge_one(driven: ScriptedCore, learner: str = "0") -> None:
    number = driven.core.run.book.next_round - len(driven.core.run.book.open)
    driven.opened(number).receive(learner, driven.contribution(learner, number), payload="p")


def living(epoch: int, started: int, **more) -> dict:
    """Of a join of a learner that trains, and has 30 tokens that no merge has."""
    held = {"versions": ((epoch, 9),) * 2, "pending": ((3, 30),) * 2, "odometer": 1000}
    before = {"run_id": "r", "generation": 4, "epoch": epoch, "started": started}
    return {"continues": True, "state_from": "self", **held, **before, **more}


def test_a_periodic_checkpoint_needs_time_and_a_merge() -> None:
    driven = scripted().started("0")

    def is_written_at(now: float) -> bool:
        before, driven.now = count(driven, act.WriteCheckpoint), now
        driven.core.checkpoints.request_if_due(now)
        driven.core.settle(now)
        driven.carry_out()
        return count(driven, act.WriteCheckpoint) > before

    merge_one(driven)
    assert [is_written_at(now) for now in (29.0, 31.0, 100.0)] == [False, True, False]


@pytest.mark.parametrize("is_disk_full", [True, False])
def test_room_is_freed_only_on_a_full_disk(is_disk_full) -> None:
    driven = scripted().started("0")
    driven.core.not_checkpointed("No.", driven.now, is_disk_full)
    assert len(problems(driven)) == 1
    driven.advance(2.0, beats=("0",))
    driven.core.request_checkpoint(driven.now)
    driven.carry_out()
    writes = [one.free_room for one in driven.actions if isinstance(one, act.WriteCheckpoint)]
    assert writes == [False, is_disk_full, False] and problems(driven) == []


def test_a_mirror_that_is_away_costs_one_warning_and_no_merge() -> None:
    driven = scripted(has_mirror=True).started("0")
    assert count(driven, act.CopyToMirror) == 1  # the checkpoint of version 0 waits for it
    for tries in (2, 3):
        driven.core.mirrored(driven.now, "no answer")
        driven.advance(2.0, beats=("0",))
        merge_one(driven)
        assert count(driven, act.CopyToMirror) == tries
    assert len(driven.merges) == 2 and [w.text for w in driven.warnings if "mirror" in w.text] == [
        "the mirror is behind: no answer. It is tried again, and the run goes on."
    ]
    assert problems(driven)
    driven.core.mirrored(driven.now)
    driven.advance(5.0, beats=("0",))
    assert count(driven, act.CopyToMirror) == 3 and not problems(driven)


def test_a_learner_that_trains_without_being_merged_is_named_until_it_is() -> None:
    driven = scripted().started("0")
    for fragment in range(2):
        driven.receive("0", msg.Received(generation=1, fragment=fragment, version=(1, 0)))
    driven.advance(55.0, beats=("0",), stepping=True)
    assert problems(driven) == []
    driven.advance(10.0, beats=("0",), stepping=True)
    [problem] = problems(driven)
    assert "learner 0 trains, but none" in problem and "its uploads do not" in problem
    driven.receive("0", msg.Progress(generation=1, step=0, odometer=0, ping=1))
    assert driven.sent("0", msg.Pong)[-1].stalled in problem
    merge_one(driven)
    driven.advance(2.0, beats=("0",), stepping=True)
    assert problems(driven) == [] and driven.member("0").stalled == ""


def test_a_long_pause_is_no_stall() -> None:
    driven = scripted().started("0")
    driven.advance(5.0, beats=("0",), stepping=True)
    driven.advance(300.0, beats=("0",))
    driven.advance(5.0, beats=("0",), stepping=True)
    assert problems(driven) == []


def test_a_run_whose_learners_are_all_lost_is_unwell() -> None:
    driven = scripted(2).started("0", "1")
    driven.core.disconnected("0", driven.now)
    assert problems(driven) == []
    driven.core.disconnected("1", driven.now)
    assert problems(driven)[-1] == "no learner is connected"


def test_a_learner_whose_key_is_revoked_is_not_expected_back() -> None:
    driven = scripted(2).started("0", "1")
    driven.core.disconnected("0", driven.now, revoked=True)
    driven.join("2")
    assert driven.events("dead")[0]["cause"] == "its key was revoked"
    assert driven.member("2").data_slot == 0 and not driven.core.run.expects_rejoin(driven.now)


def test_a_run_waits_for_a_new_key_when_that_of_its_only_learner_is_revoked() -> None:
    driven = ScriptedCore(1, {"timeouts": {"queue": 0}}).started("0")
    driven.core.disconnected("0", driven.now, revoked=True)
    driven.advance(driven.config.timeouts.resume - 1)
    assert driven.done is None
    driven.advance(2.0)
    assert driven.done is not None and driven.done.status == "failed"


def test_a_learner_that_nobody_planned_joins_and_shares_data() -> None:
    driven = scripted(2).started("0", "1")
    driven.receive("0", msg.Progress(generation=1, step=1, odometer=10, data_position=50))
    for learner in "23":
        driven.join(learner)
    welcomes = [driven.sent(learner, msg.Welcome)[0] for learner in "23"]
    assert [(w.data_slot, w.num_data_slots, w.data_position) for w in welcomes] == [
        (0, 2, 0),
        (1, 2, 0),
    ]
    assert "learner 3 was added" in driven.events("note")[-1]["text"]


@pytest.mark.parametrize("epoch", [2, 7])
def test_a_syncer_from_an_older_backup_starts_again_above_its_learners(epoch) -> None:
    driven = scripted(epoch=2, began_ms=5000)
    driven.join("0", **living(epoch, started=4000))
    assert driven.done is not None and driven.done.status == act.MOVED
    assert driven.core.run.history.learners_epoch == epoch and not driven.core.run.members


@pytest.mark.parametrize("epoch", [2, 7])
def test_a_replaced_syncer_does_not_take_a_learner_back(epoch) -> None:
    driven = scripted(epoch=2, began_ms=5000)
    driven.join("0", **living(epoch, started=9000))
    [refused] = driven.sent("0", msg.Refused)
    assert (refused.fatal, refused.retry_s) == (False, 0) and "4 s after this" in refused.reason
    assert driven.done is None and not driven.core.run.members and problems(driven)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"run_id": "old"}, "--from-learners"),
        ({"config": {"algorithm": {"sync_every": 9}}}, "algorithm.sync_every=9, this syncer has 2"),
    ],
)
def test_a_training_learner_does_not_end_for_the_wrong_syncer(change, said) -> None:
    driven = scripted(epoch=2)
    driven.join("0", **living(1, 0, **change))
    [refused] = driven.sent("0", msg.Refused)
    link = LearnerLink(msg.Join(learner="0", incarnation="a", number=0, tensors=TENSORS), now=0.0)
    link.connected(0.0)
    link.receive(refused, None, 0.0)
    [action] = [one for one in link.take() if isinstance(one, Reconnect | Fail)]
    assert isinstance(action, Reconnect) and said in action.reason


def test_a_rebuilt_run_takes_no_newcomers_weights_and_names_what_is_unknown() -> None:
    driven = scripted(2, epoch=4, began_ms=9, rebuilt_ms=9, weights_from=("self",))
    driven.join("0")
    driven.join("7", **living(3, started=5, data_slot=1))
    assert [driven.sent(one, msg.Welcome)[0].send_initial for one in "07"] == [False, True]
    assert driven.member("7").data_slot == 1
    assert [(row["tokens"], row["cause"]) for row in driven.events("lost")] == [
        (970, "unrecorded")
    ] * 2
