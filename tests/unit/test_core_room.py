"""The syncer has room for one float32 fragment of each learner: who waits for it, and how long."""

from __future__ import annotations

from itertools import pairwise

import pytest
from msgspec.structs import replace

from dd_lightning.protocol import messages as msg
from tests.fleet import Fleet, Spec, of_a_large_model
from tests.scripted_core import TOKENS, ScriptedCore

pytestmark = pytest.mark.unit
DELTA = msg.Payload(codec="int4", kind="delta", parts=(), num_bytes=520, digest="0")
VALUES = msg.Payload(codec="none", kind="values", parts=(), num_bytes=4000, digest="0")
FORGOTTEN = (0, 0)  # a version that the syncer does not keep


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
    contribute(core, "0", 3, base=FORGOTTEN)
    core.advance(10.0, beats=("0", "1"))
    assert asked_whole(core, "0") == []
    contribute(core, "1", 2)
    assert asked_whole(core, "0") == [3]


def test_last_rounds_pass_over_a_fragment_whose_place_a_later_one_has_taken() -> None:
    core = after_a_first_round("0").opened(2)
    contribute(core, "0", 2)
    core.member("0").versions = list(core.core.run.versions)  # it has applied both
    core.steps["0"] += 1
    steps = core.steps["0"]
    core.receive("0", msg.Finish(generation=1, step=steps, odometer=TOKENS * steps))
    first, second = [pull.round for pull in core.sent("0", msg.Pull) if pull.final]
    contribute(core, "0", first, base=FORGOTTEN, final=True)
    contribute(core, "0", second, final=True)
    assert asked_whole(core, "0") == [first + 2]
    contribute(core, "0", first + 2, VALUES, final=True)
    assert [merge.round for merge in core.merges][-2:] == [second, first + 2]


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_rare_rounds_open_early_for_a_finished_learner_and_later_ones_keep_their_time(codec):
    specs = [Spec(steps=steps, step_s=10.0) for steps in (25, 80, 80)]
    fleet = Fleet(specs, algorithm={"fragments": 12, "sync_every": 120})  # a round in 100 s
    fleet.codec = codec
    fleet.run().finish()
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")}
    opened = [row["t_s"] for row in fleet.events("round_open") if row["roster"]]
    assert len(opened) > 8
    assert max(later - earlier for earlier, later in pairwise(opened)) < 111


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_a_finished_learner_hands_in_all_although_the_rest_are_no_quorum(codec) -> None:
    specs = [Spec(steps=30), Spec(steps=200), Spec(steps=200)]
    fleet = Fleet(specs, algorithm={"quorum": 3, "on_lost_quorum": "wait"})
    fleet.codec = codec
    fleet.run().finish()
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")}


def test_a_far_learner_that_has_finished_is_asked_so_early_that_it_is_in_time() -> None:
    """There is room for one contribution, and no round waits for it."""
    specs = [Spec(steps=300), Spec(steps=300), Spec(steps=20, transfer=3.0)]
    fleet = Fleet(specs, algorithm={"fragments": 12, "sync_every": 12})
    fleet.run().finish()
    assert "unsent" not in {row["cause"] for row in fleet.events("lost")}
    late = [row for row in fleet.events("contribution") if row["verdict"] == "late"]
    assert 0 < sum(row["final"] for row in late) < 12
