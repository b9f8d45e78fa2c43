"""Runs with the times of twelve billion parameters, in virtual time and with default settings.

Steps take 10 s. A fragment takes half a minute whole, and an eighth of that in 4 bits.
"""

from __future__ import annotations

from collections import Counter

import pytest

from dd_lightning.protocol import Contributed, Fragment, Layout, Timeouts, Welcome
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

    def to_syncer(self, life, message, payload, now):
        if isinstance(message, Contributed):
            life.spec.transfer = 0.0
        elif payload is not None:
            life.spec.transfer = self._seconds("up", message.payload.kind == "values")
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
    assert fleet.whole == {"up": FRAGMENTS, "down": 2 * FRAGMENTS}


def test_after_a_short_outage_a_learner_goes_on_in_four_bits():
    fleet = LargeFleet(40, 40)
    fleet.at(TRAINS_S + 100, lambda _: fleet.cut("1", 3.0))
    assert "unsent" not in fleet.causes_of_losses()
    assert len(fleet.events("join")) == 3
    assert fleet.whole["up"] <= FRAGMENTS + 2  # what was merged meanwhile


def test_a_finished_learner_waits_for_one_that_validates_and_keeps_its_work_meanwhile():
    fleet, waiting = LargeFleet(20, 22), []
    fleet.at(TRAINS_S + 195, lambda _: fleet.pause("1", 150.0))
    fleet.hooks.append(lambda _: waiting.append(sum(map(len, fleet.core.run.final_inbox.values()))))
    assert "unsent" not in fleet.causes_of_losses()
    assert 0 < max(waiting) <= 6


def test_waits_for_the_whole_state_grow_with_the_model_and_learners_are_told():
    core = ScriptedCore(learners=1, fragments=2, config={"timeouts": {"resume": 5000.0}})
    core.join("0")
    timeouts = core.sent("0", Welcome)[0].config["timeouts"]
    assert (timeouts["donor"], timeouts["resume"]) == (60.0, 5000.0)  # a billion parameters
    assert timeouts["flush"] == Timeouts().flush
    assert any("timeouts.donor" in row["text"] for row in core.events("note"))
