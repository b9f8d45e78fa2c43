"""The default merge and outer step: the whitened average, at a momentum that follows the run."""

import pytest
import torch

from dd_lightning.algorithm import computed, merge_fragment, weighted_average
from dd_lightning.algorithm.merge import WhitenedAverage
from dd_lightning.algorithm.outer import auto_momentum, build_outer_optimizer, check_outer
from dd_lightning.protocol import (
    Contribution,
    ContributionHeader,
    Merge,
    SyncerConfig,
    TensorInfo,
    build_layout,
)
from dd_lightning.syncer.module import Merger, Theta

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("weights", "merges", "momentum"),
    [
        ([7.0], 100, 0.0),
        ([3.0] * 4, 100, 0.5),
        ([1.0] * 64, 100, 0.875),
        ([1.0] * 64, 1, 0.25),
        ([1.0] * 4 + [1e-9] * 60, 100, 0.5),
    ],
)
def test_the_momentum_follows_learners_and_merges(weights, merges, momentum):
    assert auto_momentum(weights, merges) == pytest.approx(momentum)


def test_another_optimizer_has_no_automatic_momentum():
    with pytest.raises(ValueError, match=r"outer\.momentum is 'auto'"):
        check_outer({"_target_": "torch.optim.SGD", "lr": 1.0, "momentum": "auto"})


def test_whitening_keeps_the_averages_length_and_leaves_embeddings_alone():
    generator, weights = torch.Generator().manual_seed(0), [1.0, 2.0, 3.0]
    skew = torch.logspace(0, -1, 16)[:, None]
    updates = [skew * torch.randn(16, 64, generator=generator) for _ in weights]
    given = [{"matrix": one, "embedding": one} for one in updates]
    merged = merge_fragment(given, weights, WhitenedAverage(), frozenset({"embedding"})).gradients
    average, whitened = weighted_average(updates, weights), computed(merged["matrix"])
    assert torch.equal(computed(merged["embedding"]), average)
    assert whitened.norm().item() == pytest.approx(average.norm().item(), rel=1e-4)
    assert torch.linalg.cond(whitened) < torch.linalg.cond(average) / 2


def test_the_global_weights_go_as_far_as_the_learners_that_are_really_there_allow():
    """Sixteen are planned, and everybody who is there moves each weight by 1 in every round."""
    algorithm = {"preset": "auto", "fragments": 1, "codec": "none"}
    algorithm = SyncerConfig.load({"learners": 16, "algorithm": algorithm}).algorithm
    theta = Theta(build_layout([TensorInfo("w", (4,))], algorithm), {"w": torch.zeros(4)})
    merger, weight = Merger(theta, algorithm, [(1, 0)]), theta.by_name["w"]
    optimizer = build_outer_optimizer(theta.root.parameters(), algorithm.outer)
    moves = []
    for number, learners in enumerate([16] * 50 + [1] + [4] * 30, start=1):
        before = weight.detach().clone()
        header = ContributionHeader(
            generation=1, epoch=1, round=number, fragment=0, step=12 * number, steps=12, tokens=12,
            odometer=12 * number, base=(1, number - 1),
        )  # fmt: skip
        given = [
            Contribution(header, {"w": before + 1}, learner=str(one), weight=1.0)
            for one in range(learners)
        ]
        merger.merge(Merge(1, number, 0, (1, number), tuple(given), False), optimizer)
        moves.append((weight.detach() - before).mean().item())
    assert [moves[0], *moves[49:51], moves[-1]] == pytest.approx([1.25, 4, 1, 2], rel=1e-3)
