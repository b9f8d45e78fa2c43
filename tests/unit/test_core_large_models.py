"""Runs with the times of twelve billion parameters, in virtual time and with default settings.

Steps take 10 s. A fragment takes half a minute whole, and an eighth of that in 4 bits.
"""

from __future__ import annotations

from collections import Counter

import pytest

from dd_lightning.protocol.config import Timeouts
from dd_lightning.protocol.layout import Layout
from dd_lightning.protocol.messages import Contributed, Fragment, Initial, SendInitial, Welcome
from tests.fleet import Fleet
from tests.fleet_learner import Spec
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
FRAGMENTS, ELEMENTS = 24, 500_000_000
WHOLE_S = 32.0
TRAINS_S = 2 * FRAGMENTS * WHOLE_S  # the first weights have gone up, and come down


@pytest.fixture(autouse=True)
def billions(monkeypatch):
    monkeypatch.setattr(Layout, "elements", lambda self: (ELEMENTS,) * self.num_fragments)
    monkeypatch.setattr(Layout, "most_elements", ELEMENTS)


class LargeFleet(Fleet):
    """`whole`: fragments that have travelled in float32, up and down."""

    def __init__(self, *steps: int) -> None:
        specs = [Spec(steps=count, step_s=10.0, latency=0.03) for count in steps]
        super().__init__(specs, algorithm={"fragments": FRAGMENTS, "sync_every": 24})
        self.codec, self.merge_s, self.checkpoint_s, self.whole = "int4", 4.0, 200.0, Counter()
        self.slowness: dict[str, float] = {}  # of uploads after a restart, by learner

    def to_syncer(self, life, message, payload, now):
        if isinstance(message, Contributed):
            life.spec.transfer = 0.0
        elif payload is not None:
            life.spec.transfer = self._seconds("up", message.payload.kind == "values")
            life.spec.transfer *= self.slowness.get(life.name, 1) if self.epoch > 1 else 1
        super().to_syncer(life, message, payload, now)

    def to_learner(self, session, message, payload, now):
        if isinstance(message, Fragment):
            self.session_of[session].spec.down = self._seconds("down", message.since is None)
        super().to_learner(session, message, payload, now)

    def _seconds(self, way: str, is_whole: bool) -> float:
        self.whole[way] += is_whole
        return WHOLE_S if is_whole else WHOLE_S / 8

    def causes_of_losses(self) -> set[str]:
        """Plays it to its end."""
        self.run().finish()
        assert self.done.status == "finished"
        return {row["cause"] for row in self.events("lost")}


def test_the_weights_travel_whole_once_and_the_last_work_is_merged():
    fleet = LargeFleet(30, 30)
    assert "unsent" not in fleet.causes_of_losses()
    assert fleet.whole == {"up": FRAGMENTS + 1, "down": 2 * FRAGMENTS}  # with one probe


@pytest.mark.parametrize("steps", [24, 15], ids=["it trains", "it has finished"])
def test_after_an_outage_a_learner_goes_on_in_four_bits(steps):
    fleet = LargeFleet(24, steps)
    fleet.at(TRAINS_S + 100, lambda _: fleet.cut("1", 100.0))
    assert "unsent" not in fleet.causes_of_losses()
    assert len(fleet.events("join")) == 3
    assert fleet.whole["up"] == FRAGMENTS + 1  # the first weights, and a probe of the other link


@pytest.mark.slow
def test_a_finished_learner_waits_for_one_that_validates_and_keeps_its_work_meanwhile():
    fleet, waiting = LargeFleet(20, 22), []
    fleet.at(TRAINS_S + 195, lambda _: fleet.pause("1", 150.0))
    fleet.hooks.append(
        lambda _: waiting.append(sum(map(len, fleet.core.run.book.final_inbox.values())))
    )
    assert "unsent" not in fleet.causes_of_losses()
    assert max(waiting) == 7


def test_a_pass_waits_for_a_slow_upload():
    fleet = LargeFleet(300, 300)
    fleet.slowness = {"0": 1.0, "1": 1.5}
    fleet.at(TRAINS_S + 400, lambda _: fleet.kill_syncer(10.0))
    fleet.run(until=TRAINS_S + 550 + 1.5 * FRAGMENTS * WHOLE_S + 200)
    contributors = [row["contributors"] for row in fleet.events("merge") if row["reanchor"]]
    assert contributors == [["0", "1"]] * FRAGMENTS


def test_waits_for_the_whole_state_grow_with_the_model_and_learners_are_told():
    core = ScriptedCore(learners=1, fragments=2, config={"timeouts": {"resume": 5000.0}})
    core.join("0")
    timeouts = core.sent("0", Welcome)[0].config["timeouts"]
    assert (timeouts["donor"], timeouts["resume"]) == (60.0, 5000.0)  # a billion parameters
    assert timeouts["flush"] == Timeouts().flush
    assert any("timeouts.donor" in row["text"] for row in core.events("note"))


# ------------------------------------------------------------------ the first weights


def test_an_outage_does_not_make_the_first_upload_begin_again():
    fleet = LargeFleet(2, 2)
    fleet.at(20 * WHOLE_S, lambda _: fleet.cut(fleet.core.run.first_weights.learner, 20.0))
    fleet.run().finish()
    first_round_s = fleet.events("round_open")[0]["t_s"]
    assert len(fleet.events("join")) == 3 and first_round_s < TRAINS_S + 4 * WHOLE_S


@pytest.fixture
def half_uploaded() -> ScriptedCore:
    core = ScriptedCore(learners=2)
    core.join("0")
    core.join("1")
    core.receive("0", Initial(generation=1, fragment=0, payload=core.payload), payload="v0")
    return core


def test_the_same_process_is_asked_for_the_rest(half_uploaded):
    half_uploaded.join("0", "again", number=2)
    assert not half_uploaded.sent("again", Welcome)[0].send_initial
    assert half_uploaded.sent("again", SendInitial) == [SendInitial(generation=2, fragments=(1,))]


def test_another_process_with_its_id_is_asked_for_all(half_uploaded):
    half_uploaded.join("0", "new", incarnation="0-b", takeover=True)
    assert half_uploaded.sent("new", Welcome)[0].send_initial
    assert half_uploaded.core.run.first_weights.missing == {0, 1}


def test_another_learner_is_asked_for_all_when_the_first_stays_away(half_uploaded):
    half_uploaded.core.disconnected("0", 0.0)
    half_uploaded.advance(Timeouts().connect - 1, beats=("1",))
    assert not half_uploaded.sent("1", SendInitial)
    half_uploaded.advance(1, beats=("1",))
    assert half_uploaded.sent("1", SendInitial) == [SendInitial(generation=1, fragments=(0, 1))]


def test_one_whose_weights_are_unusable_is_not_waited_for(half_uploaded):
    second = Initial(generation=1, fragment=1, payload=half_uploaded.payload)
    half_uploaded.core.refuse_payload("0", second, "not finite", 0.0)
    half_uploaded.carry_out()
    assert half_uploaded.sent("1", SendInitial) == [SendInitial(generation=1, fragments=(0, 1))]
