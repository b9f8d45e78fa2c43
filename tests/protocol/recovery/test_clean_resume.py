"""A run that is stopped and resumed trains as one that was not."""

import random
from statistics import mean, stdev

import pytest
import torch

from dd_lightning.protocol import actions as act
from tests.fleet_learner import RATE, Spec
from tests.support.fleet_clock import ClockFleet, FollowingLife

pytestmark = pytest.mark.property
STEPS, STOPS = 96, (26, 51, 74)


class NoisyLife(FollowingLife):
    """Descends a parabola with noisy gradients. The noise depends on the seed and the position."""

    def step(self, now):
        noise = random.Random(f"{self.fleet.seed} {self.name} {self.position}")
        for theta in self.toy.theta if self.alive and not self.ended else ():
            theta += 3 * RATE * noise.gauss(0, 1)
        super().step(now)


class Stopped(ClockFleet):
    life = NoisyLife

    def __init__(self, seed, stops, **algorithm):
        self.seed, self.stops = seed, list(stops)
        specs = [Spec(steps=STEPS, latency=0.0) for _ in range(2)]
        algorithm = {
            "preset": "auto",
            "codec": "none",
            "fragments": 2,
            "sync_every": 4,
            **algorithm,
        }
        super().__init__(specs, algorithm=algorithm, max_steps=STEPS)
        self.hooks.append(lambda _: self.stop_if_due())

    def stop_if_due(self):
        if self.stops and self.core.run.progress >= self.stops[0]:
            del self.stops[0]
            self.core.stop("stopped", self.now)
            self.carry_out()

    def one(self, action):
        if not isinstance(action, act.Done) or action.status != "interrupted":
            return super().one(action)
        self.kill_syncer(5.0)
        for name in self.specs:
            self.kill(name, back_after=6.0)

    @property
    def loss(self):
        return torch.cat(self.theta).square().mean().item()


@pytest.mark.parametrize(
    "algorithm", [{}, {"outer": {"lr": 0.7, "momentum": 0.7}}], ids=["defaults", "momentum"]
)
def test_three_stops_end_at_the_loss_of_an_unbroken_run(algorithm):
    unbroken = [Stopped(seed, (), **algorithm).run().loss for seed in range(4)]
    stopped = [Stopped(seed, STOPS, **algorithm).run() for seed in range(4)]
    print(unbroken, [one.loss for one in stopped])
    assert abs(mean(one.loss for one in stopped) - mean(unbroken)) < stdev(unbroken)
    for one in stopped:
        assert one.epoch == 4 and one.done.status == "finished" and not one.warnings
        assert not any(row["reanchor"] for row in one.events("merge"))
