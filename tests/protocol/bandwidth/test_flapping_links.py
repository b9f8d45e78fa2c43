"""Healthy learners go on being merged, however often the bits of their links fall and rise."""

import random

import pytest

from tests.draws import each_seed
from tests.fleet_learner import Spec
from tests.fleet_plans import Fault, strike
from tests.support.fleet_flapping import MergeJudge, flap
from tests.support.fleet_links import LinkFleet

pytestmark = pytest.mark.property
STEP_S = 0.065  # so short that the syncer doubts a slow transfer, and soon tries all bits again
STEPS = 150
MOST_STEPS = 60  # without a merge; a round that runs into `timeouts.round` takes 900


def flapping_fleet(seed, monkeypatch):
    """One to three learners on a busy machine, of which one may also pause or be cut off."""
    draw = random.Random(seed)
    monkeypatch.setattr(
        "dd_lightning.protocol.bandwidth.links.RETRY_CYCLES", draw.choice([1, 2, 16])
    )
    size = draw.choice([4, 6])
    specs = [
        Spec(steps=STEPS, step_s=STEP_S, latency=0.001, jitter=draw.choice([0, 0.3]))
        for _ in range(draw.choice([1, 2, 2, 3]))
    ]
    quorum = draw.randint(1, min(2, len(specs)))
    algorithm = {"preset": "auto", "fragments": size, "sync_every": size, "quorum": quorum}
    fleet = LinkFleet(specs, seed, algorithm=algorithm)
    fleet.merge_s = draw.uniform(0.5, 1.5) * STEP_S
    for learner in fleet.specs:
        flap(fleet, learner, draw)
    if kind := draw.choice([None, None, "pause", "cut", "kill_back", "syncer"]):
        fault = Fault(draw.uniform(1, 5), kind, "0", draw.uniform(0.2, 2))
        fleet.at(fault.time, lambda _: strike(fleet, fault))
    return fleet


ONCE_FAILED = [1, 12, 21, 28, 31, 122, 1799417387, 1799428272, 1799501840, 1799513075]


@each_seed(quick=1, slow=20, first=2, once_failed=ONCE_FAILED)
def test_no_healthy_learner_goes_unmerged(seed, monkeypatch):
    fleet = flapping_fleet(seed, monkeypatch)
    fleet.hooks.append(MergeJudge(MOST_STEPS * STEP_S))
    for rows in fleet.run().finish().values():
        assert all(row["processed"] == row["merged"] + row["lost"] for row in rows)


def test_the_judge_fails_while_a_round_waits_in_vain():
    fleet = LinkFleet([Spec(steps=STEPS, latency=0.001)], algorithm={"fragments": 4})
    fleet.hooks.append(MergeJudge(30))
    fleet.run(40).drop_pulls = 1000
    with pytest.raises(AssertionError, match="was not merged"):
        fleet.run()
