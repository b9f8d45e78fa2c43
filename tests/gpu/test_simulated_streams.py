"""Simulated learners share a GPU, but not its generator."""

import functools

import pytest
import torch

from dd_lightning.lab.simulate.time import Actor, VirtualTime, open_gpu
from tests.gpu.devices import on_gpu

pytestmark = [pytest.mark.integration, pytest.mark.virtual]


@on_gpu
def test_each_actor_goes_on_in_its_own_stream():
    def draw(number):
        generator = torch.cuda.default_generators[0]
        torch.manual_seed(10 + number)
        for _ in range(2):
            generator.set_offset(generator.get_offset() + 4)  # as a kernel that draws would
            actors[number].work(1.0)
        found[number] = (generator.initial_seed(), generator.get_offset())

    open_gpu("gpu")
    time, found = VirtualTime(), {}
    actors = [Actor("learner", functools.partial(draw, number), time) for number in (0, 1)]
    for actor in actors:
        actor.start()
    time.play(5.0)
    assert found == {0: (10, 8), 1: (11, 8)}
