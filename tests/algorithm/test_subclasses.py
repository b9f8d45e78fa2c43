"""A subclass of a built-in rule, codec, fragmenter or outer optimizer gets what it overrides."""

import pkgutil

import pytest
import torch

from dd_lightning.algorithm import weighted_average
from dd_lightning.algorithm.checks import MERGE_RULES
from dd_lightning.algorithm.merge import (
    Adaptive,
    PiecewiseRule,
    Whitened,
    WhitenedAverage,
    merge_fragment,
)
from dd_lightning.algorithm.sums import computed

pytestmark = pytest.mark.unit
RULES = sorted(
    {pkgutil.resolve_name(path) for path in MERGE_RULES.values()}, key=lambda rule: rule.__name__
)
WEIGHTS = [1.0, 2.0, 3.0]
SHAPES = {"bias": (4,), "embedding": (32, 16), "weight": (24, 16)}
EMBEDDINGS = frozenset({"embedding"})


def contributions():
    generator = torch.Generator().manual_seed(0)
    return [
        {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
        for _ in WEIGHTS
    ]


def merged(rule):
    fragment = merge_fragment(contributions(), WEIGHTS, rule, EMBEDDINGS)
    tensors = {name: computed(source) for name, source in fragment.gradients.items()}
    length = torch.cat([tensor.flatten() for tensor in tensors.values()]).norm()
    assert fragment.norm == pytest.approx(float(length), rel=1e-3)
    return tensors


@pytest.mark.parametrize("base", RULES)
def test_a_rules_own_call_counts_and_can_use_the_inherited_one(base):
    class Doubled(base):
        def __call__(self, gradients, weights):
            return 2 * super().__call__(gradients, weights)

    plain = merged(base())
    doubled = merged(Doubled())
    for name in SHAPES:
        is_asked = name not in EMBEDDINGS or getattr(base, "merges_all", False)
        torch.testing.assert_close(doubled[name], plain[name] * (2 if is_asked else 1))


@pytest.mark.parametrize("base", [rule for rule in RULES if issubclass(rule, PiecewiseRule)])
def test_a_rule_can_replace_only_how_one_tensor_is_combined(base):
    class First(base):
        def combine(self, gradients):
            return gradients.weighted_sum([1.0, 0.0, 0.0])

    assert torch.equal(merged(First())["bias"], contributions()[0]["bias"])


@pytest.mark.parametrize("base", [WhitenedAverage, Whitened, Adaptive])
def test_a_rules_own_whitening_counts(base):
    class Flipped(base):
        def whiten(self, stacks, threads):
            stacks["weight"].neg_()

    mean = weighted_average([gradients["weight"] for gradients in contributions()], WEIGHTS)
    assert torch.cosine_similarity(merged(Flipped())["weight"].flatten(), mean.flatten(), 0) < -0.99
