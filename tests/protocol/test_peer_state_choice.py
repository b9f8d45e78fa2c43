"""Whether a joiner takes a peer's optimizer state, and that no backlog keeps it from coming."""

import pytest

from dd_lightning.protocol.donations import TAKES_LONG
from dd_lightning.protocol.messages import DonateState, Inner
from tests.fleet_donors import DonatingFleet
from tests.fleet_learner import Spec
from tests.scripted_core import ScriptedCore
from tests.support.stand_in_runs import FAST, play, settings_of


@pytest.mark.unit
@pytest.mark.parametrize(
    ("algorithm", "parameters", "down_s", "expected"),
    [
        ({"peer_state": "auto"}, 10**9, 0.01, "peer"),
        ({"peer_state": "auto"}, 10**9, 1.5, "cold"),
        ({"peer_state": "auto"}, None, 1.5, "peer"),
        ({"peer_state": "auto", "clock": "own"}, 10**9, 1.5, "peer"),  # it has no warm-up
        ({"peer_state": "always"}, 10**9, 1.5, "peer"),
        ({"peer_state": "never"}, 10**9, 0.01, "cold"),
    ],
)
@pytest.mark.filterwarnings("error")
def test_a_joiner_waits_only_for_a_state_that_comes_quickly(
    algorithm, parameters, down_s, expected, monkeypatch
):
    monkeypatch.setattr("dd_lightning.protocol.donations.STAND_IN_CHUNKS", 10**6)
    specs = [Spec(steps=60, transfer=0.01), Spec(steps=60, transfer=0.01, down=down_s)]
    algorithm = algorithm | {"fragments": 4, "sync_every": 8}
    fleet = DonatingFleet(specs, 0, algorithm=algorithm, stands_for=parameters)
    fleet.at(20, lambda _: fleet.kill("1", back_after=2.0))
    assert fleet.run().events("join")[-1]["state_from"] == expected
    assert {row["outcome"] for row in fleet.events("donation")} <= {"loaded", f"cold: {TAKES_LONG}"}


@pytest.mark.integration
@pytest.mark.virtual
@pytest.mark.slow
def test_a_backlog_of_weights_does_not_starve_the_state(tmp_path):
    more = "trainer.max_steps=280 simulate.joins={1:20} algorithm.codec=int4"
    found = play(settings_of([FAST, (450, 450)], f"{more} algorithm.peer_state=always"), tmp_path)
    assert [row["outcome"] for row in found.events("donation")] == ["loaded"]


@pytest.mark.unit
@pytest.mark.parametrize(
    ("elements", "chunk_bytes"), [(1 << 22, 8 << 20), (1 << 19, 2 << 20), (1 << 10, 0)]
)
def test_chunks_are_as_large_as_the_model_allows(elements, chunk_bytes):
    core = ScriptedCore(1, peer_state="always").started("0")
    for _ in range(9):  # only a late learner gets a state
        core.step("0")
    core.receive("0", Inner(generation=1, optimizer="adamw"))
    core.core.run.elements = [elements] * len(core.core.run.elements)
    core.join("1", wants_state=True)
    core.receive("1", Inner(generation=1, optimizer="adamw"))
    (asked,) = core.sent("0", DonateState)
    assert asked.chunk_bytes == chunk_bytes
