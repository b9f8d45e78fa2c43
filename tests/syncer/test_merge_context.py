"""A merge rule that asks for its context gets it, and other rules are called as before."""

from dataclasses import replace

import pytest
import torch
from msgspec import structs

from dd_lightning.algorithm import MergeContext
from dd_lightning.algorithm.merge import Adaptive, Average, merge_fragment
from dd_lightning.algorithm.merge_context import asks_for_context
from dd_lightning.algorithm.sums import computed
from dd_lightning.errors import SettingError
from tests.pages import DOCS, fenced
from tests.support.constant_task import simulate
from tests.syncer_jobs import config_of, contribution, job, module_of

pytestmark = pytest.mark.unit
SEEN = []


class Recording:
    merges_all = True

    def __call__(self, gradients, weights, *, context):
        SEEN.append(context)
        context.log("elements", torch.tensor(gradients[0].numel()))
        return gradients[0]


def merged_by(rule):
    """Merge gradients of 1, 100 and 4, of which the second has no weight and the last is stale."""
    context = MergeContext("", ("a", "b", "c"), (10, 0, 10), (0, 5, 1))
    gradients = [{"w": torch.full((8, 8), value)} for value in (1.0, 100.0, 4.0)]
    merged = merge_fragment(gradients, [1.0, 0.0, 1.0], rule, context=context)
    return computed(merged.gradients["w"]).mean().item()


def test_the_context_describes_the_contributions_that_are_merged():
    config = config_of(merge={"_target_": f"{__name__}.Recording"})
    module = module_of(config, versions=[(1, 3), (1, 3)])
    values = {name: value + 0.01 for name, value in module.merger.published[0].values.items()}
    fresh = contribution("a", 0, values, base=(1, 3))
    weightless = contribution("b", 0, values, base=(1, 3), weight=0.0)
    stale = contribution("c", 0, values, base=(1, 1))
    stale = replace(stale, header=structs.replace(stale.header, tokens=70))
    SEEN.clear()
    merge = job(0, (1, 4), fresh, weightless, stale)
    result = module.merger.merge(merge, module.configure_optimizers()).result
    names = sorted(name for name in values if "running" not in name)
    assert [context.name for context in SEEN] == names
    for context in SEEN:
        assert context.learners == ("a", "c")
        assert context.tokens == (40, 70)
        assert context.staleness == (0, 2)
    mean = sum(values[name].numel() for name in names) / len(names)
    assert result.logged == (("elements", mean),)


class Watching(torch.optim.SGD):
    def step(self, closure=None, *, context):
        SEEN.append(context)
        return super().step(closure)


@pytest.mark.integration
@pytest.mark.virtual
def test_an_outer_optimizer_can_ask_for_the_context(tmp_path):
    SEEN.clear()
    outer = (f"+algorithm.outer._target_={__name__}.Watching", "algorithm.outer.lr=1")
    simulate(tmp_path, "trainer.max_steps=30", "algorithm.outer.momentum=0", *outer)
    assert any(context.learners == ("0", "1") for context in SEEN)
    assert all(min(context.tokens) > 0 and max(context.staleness) == 0 for context in SEEN)


def test_the_manuals_rule_halves_the_weight_of_a_stale_contribution():
    rules = {}
    exec(fenced(DOCS / "extending.md", "python")[0], rules)
    assert merged_by(rules["StalenessWeighted"]()) == pytest.approx((1 + 0.5 * 4) / 1.5)


def test_other_parameters_do_not_ask_for_the_context():
    def rule(gradients, weights, scale=2, **options):
        assert not options
        return scale * gradients[1]

    assert merged_by(rule) == 8


@pytest.mark.parametrize(
    ("base", "method"),
    [(Average, "__call__"), (Adaptive, "__call__"), (torch.nn.Module, "forward")],
)
def test_a_subclass_can_ask_for_the_context(base, method):
    def pick(self, gradients, weights, context):
        return gradients[context.learners.index("c")]

    assert merged_by(type("Rule", (base,), {method: pick})()) == 4


def test_only_single_numbers_under_a_bounded_number_of_names_are_logged():
    context = MergeContext("w", (), (), ())
    with pytest.raises(SettingError, match="logs a Tensor as 'shares'"):
        context.log("shares", torch.ones(2))
    with pytest.raises(SettingError, match="allowed: 256"):
        for number in range(257):
            context.log(str(number), 1.0)


def test_a_rules_own_option_may_be_named_context():
    assert not asks_for_context(lambda gradients, weights, context=1.0: gradients[0])
