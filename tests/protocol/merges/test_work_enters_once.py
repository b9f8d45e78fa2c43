"""Under the commands' defaults, no step's work enters the global weights twice.

The toy has a weight for every step of every learner, which that step raises from 0 to 1. The real
cores upload and apply these weights, so a merge shows whose steps it brings, whatever the token
accounts say.
"""

import random

import pytest
import torch

from tests.draws import each_seed
from tests.fleet import MessageFault
from tests.fleet_learner import Spec, Toy
from tests.support.fleet_links import DecodingLife, LinkFleet

pytestmark = pytest.mark.property
STEPS, FRAGMENTS, SYNC_EVERY = 120, 4, 12
MOST_STEPS = 4 * STEPS  # of a fast learner, which repeats steps to stay with the run


class CountingLife(DecodingLife):
    def make_link(self, join, now):
        self.toy = Toy(FRAGMENTS, 0.0)
        self.toy.theta = list(self.fleet.zeros())
        super().make_link(join, now)

    def step(self, now):
        if self.alive and not self.ended:
            for theta in self.toy.theta:
                theta[int(self.name), self.steps] += 1
            self.steps += 1
            self.core.stepped(self.spec.tokens)
            self.fleet.processed[self.incarnation] = self.core.odometer
            self.boundary(now, True)


class CountingFleet(LinkFleet):
    """`brought` sums the learners' uploads before they are weighted, so a step counts as 1."""

    life, first_size = CountingLife, 1.0

    def __init__(self, specs, seed=0, **algorithm):
        algorithm |= {"preset": "auto", "fragments": FRAGMENTS, "sync_every": SYNC_EVERY}
        super().__init__(specs, seed, algorithm=algorithm, max_steps=STEPS)
        self.codec, self.brought = "bf16", self.zeros()  # the toy's differences are not rounded

    def zeros(self):
        return torch.zeros(FRAGMENTS, len(self.specs), MOST_STEPS, dtype=torch.float64)

    def move(self, action, used):
        for held in used:
            move = self.decoded(held) - self.theta[action.fragment]
            self.brought[action.fragment] += move.clamp(min=0)
        super().move(action, used)

    def times_merged(self):
        """For each fragment and each step that was made."""
        self.run().finish()
        return torch.cat([self.brought[:, int(one.name), : one.steps] for one in self.lives], 1)


def drawn(seed, **algorithm):
    """Two to sixteen learners. Links range from a data centre's to a thirtieth of the need."""
    draw = random.Random(seed)

    def spec():
        transfer = draw.choice([0.01, 0.01, 2.0, 5.0, 12.0, 30.0, 90.0]) * draw.uniform(0.8, 1.2)
        return Spec(
            steps=STEPS,
            step_s=draw.choice([1.0, 1.0, 1.1, 2.5]),
            jitter=draw.choice([0.0, 0.05, 0.4]),
            latency=draw.choice([0.01, 0.01, 0.5, 1.5, 4.0]),
            transfer=transfer,
            down=transfer * draw.choice([1.0, 1.0, 0.1]),
        )

    kinds = [spec() for _ in range(draw.choice([1, 2, 16]))]
    learners = draw.choice([2, 2, 3, 4, 4, 8, 16])
    specs = [Spec(**vars(kinds[index % len(kinds)])) for index in range(learners)]
    return CountingFleet(specs, seed, **algorithm)


@each_seed(quick=4, slow=6, first=2, once_failed=[1799428175])
def test_no_step_enters_twice(seed):
    times = drawn(seed).times_merged()
    assert times.max() == pytest.approx(1)


@pytest.mark.parametrize("round_trip_steps", [3, 8])
def test_every_step_enters_once_although_the_merges_are_late(round_trip_steps):
    specs = [Spec(steps=STEPS, latency=0.01 + round_trip_steps / 2) for _ in range(3)]
    fleet = CountingFleet(specs)
    fleet.run().finish()
    times = fleet.brought[..., : STEPS - SYNC_EVERY // 5]  # the last merge may overwrite so few
    torch.testing.assert_close(times, torch.ones_like(times))


def test_every_step_enters_once_although_one_upload_outlasts_all_timeouts():
    fleet = CountingFleet([Spec(steps=STEPS, latency=0.01, transfer=100.0, down=9.0)] * 2)
    assert fleet.config.timeouts.round < fleet.config.timeouts.flush < 100
    times = fleet.times_merged()
    torch.testing.assert_close(times, torch.ones_like(times))


def test_a_run_into_which_no_step_enters_has_failed():
    fleet = CountingFleet([Spec(steps=STEPS, latency=0.01)] * 2)
    fleet.message_faults.append(MessageFault("ContributionHeader", "lose", left=10**9))
    fleet.run().finish()
    assert fleet.done.status == "failed" and "the model is untrained" in fleet.done.reason


def test_the_toy_notices_what_mixing_did():
    specs = [Spec(steps=STEPS, latency=0.02, transfer=12.0) for _ in range(2)]
    assert CountingFleet(specs, apply="mix", mix_alpha=0.8).times_merged().max() > 1.2
