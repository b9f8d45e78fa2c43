"""The default merge and outer step: the whitened average, at a momentum that follows the run."""

import pytest
import torch

from dd_lightning.algorithm import weighted_average
from dd_lightning.algorithm.merge import WhitenedAverage, merge_fragment
from dd_lightning.algorithm.outer import auto_momentum, build_outer_optimizer, check_outer
from dd_lightning.algorithm.sums import computed
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import Contribution, ContributionHeader, TensorInfo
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


@pytest.mark.parametrize(
    ("learners", "merges", "gain"),
    [(4, 20, 4**0.5), (4, 25, 25 / 10), (4, 500, 4**0.75), (16, 40, 16**0.5), (1, 500, 1)],
)
def test_the_gain_of_whitened_merges_grows_only_in_a_long_run(learners, merges, gain):
    assert auto_momentum([1.0] * learners, merges, whitened=True) == pytest.approx(1 - 1 / gain)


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
    for number, learners in enumerate([16] * 150 + [1] + [4] * 30, start=1):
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
    assert [moves[0], *moves[149:151], moves[-1]] == pytest.approx(
        [1.25, 16**0.75, 1, 4**0.75], rel=5e-3
    )


def moves_of(info, updates, steps, merges=1, **settings):
    """Return the last move of the global weights, if the learners send these in every round."""
    given = {"preset": "auto", "fragments": 1, "sync_every": 24, "codec": "none"} | settings
    algorithm = SyncerConfig.load({"learners": len(updates), "algorithm": given}).algorithm
    theta = Theta(build_layout([info], algorithm), {info.name: torch.zeros(info.shape)})
    merger, weight = Merger(theta, algorithm, [(1, 0)]), theta.by_name[info.name]
    optimizer = build_outer_optimizer(theta.root.parameters(), algorithm.outer)
    for number in range(1, merges + 1):
        before, held = weight.detach().clone(), []
        for learner, (update, count) in enumerate(zip(updates, steps, strict=True)):
            header = ContributionHeader(
                generation=1, epoch=1, round=number, fragment=0, step=count * number, steps=count,
                tokens=count, odometer=count * number, base=(1, number - 1),
            )  # fmt: skip
            values = {info.name: before + update}
            held.append(Contribution(header, values, learner=str(learner), weight=count))
        merger.merge(Merge(1, number, 0, (1, number), tuple(held), False), optimizer)
    return weight.detach() - before


@pytest.mark.parametrize(
    ("settings", "learners", "gain"),
    [
        ({"merge": "whitened_average"}, 16, 16**0.75),
        ({"merge": "whitened_average"}, 1, 1),
        ({"merge": "average"}, 16, 16**0.5),
        ({"merge": "whitened_average", "outer": {"lr": 0.7, "momentum": 0.5}}, 16, 0.7 / 0.5),
    ],
)
def test_whitened_merges_of_a_new_run_go_farther(settings, learners, gain):
    updates, steps = [torch.ones(4)] * learners, [24] * learners
    move = moves_of(TensorInfo("w", (4,)), updates, steps, merges=150, **settings)
    assert move.mean().item() == pytest.approx(gain, rel=1e-3)


def test_a_slow_learner_does_not_lengthen_the_merge():
    steps = [24, 24, 6]  # weighted by themselves, their mean is 22
    updates = [torch.full((4,), float(count)) for count in steps]
    settings = {"outer": {"lr": 1.0, "momentum": 0.0}}
    move = moves_of(TensorInfo("w", (4,)), updates, steps, **settings)
    assert move.mean().item() == pytest.approx(22)


@pytest.mark.parametrize(
    ("name", "shape"), [("feed_forward.w13.weight", (2, 8, 16)), ("experts.w13", (3, 2, 8, 16))]
)
def test_each_projection_of_a_fused_weight_is_whitened_as_if_it_stood_alone(name, shape):
    generator, skew = torch.Generator().manual_seed(0), torch.logspace(0, -1, 8)[:, None]
    updates = [skew * torch.randn(shape, generator=generator) for _ in range(2)]
    settings = {"merge": "whitened_average", "outer": {"lr": 1.0, "momentum": 0.0}}
    pairs = zip(*(update.view(-1, 8, 16) for update in updates), strict=True)
    alone = [moves_of(TensorInfo("w", (8, 16)), pair, [24, 24], **settings) for pair in pairs]
    fused = moves_of(TensorInfo(name, shape), updates, [24, 24], **settings)
    torch.testing.assert_close(fused, torch.stack(alone).view(shape))
