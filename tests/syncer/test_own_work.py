"""How the upload of a learner with a thin link enters a merge."""

from dataclasses import replace

import pytest
import torch
from msgspec import structs

from dd_lightning.protocol.actions import MAIN, CoarseCopy, DownloadPlan
from tests.syncer_jobs import config_of, contribution, job, module_of

pytestmark = pytest.mark.unit


def move_of_merge(*uploads, **of_job):
    """Each upload is (its move in every element, steps, bits, the version that it holds)."""
    outer = {"lr": 1.0, "momentum": 0.0}
    config = config_of(codec="auto", merge="average", outer=outer, max_norm_ratio=None)
    module = module_of(config, versions=[(1, 30)] * 2)
    theta = {n: t for n, t in module.merger.theta.fragment(0).items() if t.requires_grad}
    held, tensor = [], next(iter(theta.values()))
    for learner, (move, steps, bits, base) in enumerate(uploads):
        deltas = {name: torch.full_like(one, move) for name, one in theta.items()}
        one = contribution(str(learner), 0, deltas, weight=steps, base=(1, base), kind="delta")
        header = structs.replace(one.header, steps=steps, tokens=steps, bits=bits)
        held.append(replace(one, header=header))
    before = tensor.detach().clone()
    merge = replace(job(0, (1, 31), *held), **of_job)
    merged = module.merger.merge(merge, module.configure_optimizers())
    assert not merged.result.rejected
    return float((before - tensor.detach()).mean())


def test_the_work_of_four_rounds_counts_as_that_of_one():
    assert move_of_merge((1.0, 4, 0, 30), (-1.0, 16, 4, 30)) == pytest.approx((1 - 0.5) / 2)


def test_the_single_step_of_a_newcomer_does_not_shrink_it():
    assert move_of_merge((0.1, 1, 0, 30), (1.0, 4, 4, 30)) > 0.8


def test_an_old_base_need_not_be_kept_and_lowers_the_weight():
    assert move_of_merge((1.0, 4, 0, 30), (-1.0, 4, 4, 15)) == pytest.approx(0.75 / 1.25)


@pytest.mark.parametrize(("bits", "weight"), [(4, 1.0), (2, 0.88), (1, 0.64)])
def test_an_upload_of_few_bits_weighs_less(bits, weight):
    move = move_of_merge((1.0, 4, 0, 30), (0.0, 4, bits, 30))
    assert move == pytest.approx(1 / (1 + weight), abs=0.005)


def test_a_learner_that_has_drifted_cannot_decide_a_merge():
    assert 0 < move_of_merge((1.0, 4, 0, 30), (-100.0, 200, 1, 27)) < 1


@pytest.mark.parametrize(
    ("stretch", "learner", "taken_back"),
    [(8.0, "thin", 0.5), (1.0, "thin", 0), (8.0, "other", 0)],
)
def test_half_of_what_a_coarse_copy_lacks_is_given_up_if_rounds_are_rare(
    stretch, learner, taken_back
):
    config = config_of(codec="auto", merge="average", max_norm_ratio=None)
    module = module_of(config, versions=[(1, 30)] * 2)
    theta = {n: t.detach() for n, t in module.merger.theta.fragment(0).items() if t.requires_grad}

    def merge(base, make, **of_job):
        deltas = {name: make(one) for name, one in theta.items()}
        one = contribution(learner, 0, deltas, base=(1, base), kind="delta")
        one = replace(one, header=structs.replace(one.header, steps=4, bits=4))
        three = [replace(one, learner=f"{learner} {number}") for number in range(3)]
        given = replace(job(0, (1, base + 1), *three), **of_job)
        return module.merger.merge(given, module.configure_optimizers()).published

    torch.manual_seed(0)
    copy = CoarseCopy("int2", 2, ((30, MAIN),), ("thin 0", "thin 1", "thin 2"))
    plan = DownloadPlan((copy,), traced=((30, MAIN),))
    newest = merge(30, torch.randn_like, downloads=plan)
    coarse = newest.codec.tensors(newest.copy("int2"))
    lacking = {name: newest.values[name] - coarse[name] for name in theta}
    expected = {name: one - taken_back * lacking[name] for name, one in theta.items()}
    merge(31, torch.zeros_like, stretch=stretch)
    assert max(one.abs().max() for one in lacking.values()) > 0.1
    torch.testing.assert_close(theta, expected)
