"""The warning that merges make the learners' loss worse, on a noisy quadratic."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm.outer import build_outer_optimizer, measure_step
from dd_lightning.algorithm.sums import as_source
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


def warnings_of(lr, momentum, progress):
    """Between two merges learners go the share `progress` of the way to the minimum at 0."""
    core = ScriptedCore(4, outer={"lr": lr, "momentum": momentum}).core
    generator = torch.Generator().manual_seed(0)
    weights = torch.nn.Parameter(torch.randn(500, generator=generator))
    optimizer = build_outer_optimizer([weights], core.config.algorithm.outer)
    for _ in range(100):
        noise = 0.002 * torch.randn(500, generator=generator)
        weights.grad = progress * weights.detach() + noise
        if found := measure_step(optimizer, {"w": weights}, {"w": as_source(weights.grad)}):
            core.results.overshoot.merged(*found)
        optimizer.step()
    return list(core.run.notices.warned.values())


def test_a_step_that_overshoots_is_named_with_the_rate_that_would_do():
    (text,) = warnings_of(0.7, 0.9, progress=0.5)
    assert "loss worse" in text and "algorithm.outer.lr from 0.7 to 0.18" in text
    assert warnings_of(0.18, 0.9, progress=0.5) == []


@pytest.mark.parametrize(("lr", "warns"), [(1.0, False), (2.0, True)])
def test_the_default_step_is_healthy_with_the_figures_of_a_tuned_long_run(lr, warns):
    core = ScriptedCore(4, preset="auto", outer={"lr": lr}).core
    for _ in range(100):
        core.results.overshoot.merged(-0.09, 1.5 * lr)
    assert bool(core.run.notices.warned) == warns


def test_long_steps_on_a_long_slope_are_healthy():
    assert warnings_of(0.7, 0.9, progress=0.001) == []


def test_learners_that_have_converged_are_healthy():
    assert warnings_of(0.7, 0.3, progress=1.0) == []


def test_the_measured_length_is_that_of_the_optimizers_step():
    weights = torch.nn.Parameter(torch.zeros(2))
    optimizer = build_outer_optimizer([weights], {"lr": 0.5, "momentum": 0.8})
    weights.grad = torch.tensor([1.0, 0.0])
    assert measure_step(optimizer, {"w": weights}, {"w": as_source(weights.grad)}) is None
    optimizer.step()
    before, weights.grad = weights.detach().clone(), torch.tensor([-3.0, 4.0])
    found = measure_step(optimizer, {"w": weights}, {"w": as_source(weights.grad)})
    optimizer.step()
    assert found == pytest.approx((-0.6, float((weights.detach() - before).norm()) / 5))
