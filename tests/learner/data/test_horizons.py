"""The length of a schedule that a script has written by hand is found from its rates."""

import math

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR

from dd_lightning.learner.data.horizons import horizon_of

pytestmark = pytest.mark.unit


def horizon(function):
    return horizon_of(LambdaLR(torch.optim.SGD([torch.zeros(1)]), function))


def cosine(step, steps):
    return (1 + math.cos(math.pi * step / steps)) / 2


@pytest.mark.parametrize("steps", [40, 320, 7_777, 1_234_567])
@pytest.mark.parametrize(
    "schedule",
    [
        cosine,
        lambda step, steps: step / 10 if step < 10 else cosine(step - 10, steps - 10),
        lambda step, steps: 0.1 + 0.9 * cosine(min(step, steps), steps),
        lambda step, steps: 1 - step / steps,
        lambda step, steps: min(1, max(0, 10 - 10 * step / steps)),
        lambda step, steps: range(steps + 1, 0, -1)[step],
    ],
    ids=["cosine", "warm-up", "floor", "linear", "cool-down", "table"],
)
def test_a_decay_ends_at_its_last_step(schedule, steps):
    assert horizon(lambda step: schedule(step, steps)) == steps


@pytest.mark.parametrize(
    "schedule",
    [
        lambda _: 1,
        lambda step: min(1, step / 100),
        lambda step: 0.99**step,
        lambda step: min(step / 8000, (step + 1) ** -0.5),
    ],
    ids=["constant", "warm-up", "exponential", "inverse root"],
)
def test_other_schedules_have_no_end(schedule):
    assert horizon(schedule) == 0
