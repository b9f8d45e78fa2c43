"""The start of a run does not hang on its worst link: first weights and optimizer state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dd_lightning.protocol.messages import Initial, Progress, SendInitial, TensorInfo
from tests.fleet import Fleet
from tests.fleet_donors import DonatingFleet
from tests.fleet_learner import Spec
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
FRAGMENTS = 12


def upload(core: ScriptedCore, learner: str, fragment: int, seconds: float, digest="0") -> None:
    core.advance(seconds, beats=("0", "1"))
    payload = replace(core.payload, digest=digest)
    core.receive(learner, Initial(generation=1, fragment=fragment, payload=payload), payload="v0")


def after_two_fragments(first_s: float, second_s: float, last="0") -> ScriptedCore:
    core = ScriptedCore(learners=2, fragments=FRAGMENTS, sync_every=FRAGMENTS)
    for learner in "01":
        tensors = tuple(TensorInfo(f"w{n}", (1 << 17,)) for n in range(FRAGMENTS))
        core.join(learner, tensors=tensors, can_compare=True)
        digests = ("0",) * (FRAGMENTS - 1) + (last if learner == "0" else "0",)
        core.receive(learner, Progress(generation=1, step=0, odometer=0, digests=digests))
    upload(core, "0", 0, first_s)
    upload(core, "0", 1, second_s)
    return core


def test_a_much_faster_learner_with_the_same_weights_uploads_all_of_them():
    core = after_two_fragments(5.0, 5.0)
    upload(core, "1", 1, 0.5)
    upload(core, "0", 2, 0.5)
    assert [one.fragments for one in core.sent("1", SendInitial)] == [(1,), (*range(FRAGMENTS),)]
    assert len(core.core.run.first_weights.missing) == FRAGMENTS


def test_the_first_learners_weights_are_not_replaced_by_different_ones():
    core = after_two_fragments(5.0, 5.0)
    upload(core, "1", 1, 0.5, digest="other")
    assert (
        core.core.run.first_weights.learner == "0"
        and "same seed" in core.events("note")[-1]["text"]
    )


def test_one_pretrained_fragment_keeps_the_upload_with_the_first_learner():
    core = after_two_fragments(5.0, 5.0, last="pretrained")
    upload(core, "1", 1, 0.5)
    assert core.core.run.first_weights.learner == "0"


def test_other_weights_after_the_loss_of_the_first_learner_are_warned_of():
    core = after_two_fragments(0.1, 0.1)
    while core.core.run.first_weights.learner == "0":
        core.advance(5.0, beats=("1",))
    upload(core, "1", 0, 0.1, digest="other")
    assert "of learner 1 replace them" in core.events("warning")[-1]["text"]


def test_a_slightly_faster_learner_is_probed_once_and_does_not_take_over():
    core = after_two_fragments(5.0, 5.0)
    upload(core, "1", 1, 3.0)
    upload(core, "0", 2, 2.0)
    assert core.core.run.first_weights.learner == "0" and len(core.sent("1", SendInitial)) == 1


def test_nobody_is_probed_when_only_the_hooks_were_slow():
    assert not after_two_fragments(20.0, 0.5).sent("1", SendInitial)


def test_learners_wait_for_as_long_as_the_upload_advances():
    specs = [Spec(steps=2, latency=0.01, transfer=25.0, down=0.0) for _ in range(2)]
    fleet = Fleet(specs, algorithm={"fragments": 4, "sync_every": 4})
    fleet.run().finish()
    began = [row["t_s"] for row in fleet.events("state") if row["state"] == "training"]
    assert len(began) == 2 and min(began) > fleet.core.config.timeouts.connect


def test_optimizer_state_comes_over_the_best_uplink_every_time():
    specs = [Spec(steps=60, latency=0.01, transfer=seconds) for seconds in (1.0, 0.01, 0.01)]
    algorithm = {"fragments": 4, "sync_every": 8, "quorum": 1}
    fleet = DonatingFleet(specs, 0, algorithm=algorithm, timeouts={"rejoin": 30.0})
    for at_s in (25.0, 40.0):
        fleet.at(at_s, lambda _: fleet.kill("2", back_after=1.0))
    fleet.run().finish()
    assert [(one["donor"], one["outcome"]) for one in fleet.events("donation")] == [
        ("1", "loaded")
    ] * 2


def test_a_fragment_that_crawls_over_a_thin_link_is_not_asked_for_again():
    core = ScriptedCore(learners=2, fragments=FRAGMENTS, sync_every=FRAGMENTS)
    for learner in "01":  # fragments of 100 MB, which take 200 s at 4 Mbit/s
        core.join(learner, tensors=tuple(TensorInfo(f"w{n}", (25_000_000,)) for n in range(12)))
    for _ in range(60):
        core.advance(5.0, beats=("0", "1"))
    assert not core.sent("0", SendInitial) and not core.sent("1", SendInitial)
    for _ in range(40):  # but one that was lost is
        core.advance(5.0, beats=("0", "1"))
    assert core.sent("0", SendInitial) or core.sent("1", SendInitial)
