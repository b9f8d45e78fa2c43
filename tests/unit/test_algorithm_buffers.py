"""Merged buffers: weighted means, and running statistics as those of the pooled samples."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm.merge import merge_buffers, spectral_vectors

pytestmark = pytest.mark.unit
MEAN, VARIANCE = "bn.running_mean", "bn.running_var"


def statistics(samples):
    return {
        "bn.running_mean": samples.mean(0),
        "bn.running_var": samples.var(0, unbiased=False),
    }


def test_running_statistics_equal_those_of_the_pooled_samples():
    generator = torch.Generator().manual_seed(1)
    groups = [
        torch.randn(count, 6, generator=generator, dtype=torch.float64) * scale + shift
        for count, scale, shift in ((10, 1.0, 0.0), (30, 0.2, 5.0), (5, 3.0, -2.0))
    ]
    merged = merge_buffers([statistics(g) for g in groups], [len(g) for g in groups])
    pooled = statistics(torch.cat(groups))
    for name, value in pooled.items():
        torch.testing.assert_close(merged[name], value, rtol=1e-12, atol=1e-12)


def test_mixture_survives_a_mean_far_from_zero():
    # var + mean^2 - mean^2 in float32 would lose all of a variance of 1e-3 beside 1e8
    sent = [{MEAN: torch.tensor([1e4]), VARIANCE: torch.tensor([1e-3])}] * 2
    merged = merge_buffers(sent, [1, 3])
    assert merged[VARIANCE].item() == pytest.approx(1e-3, rel=1e-6)


def test_a_buffer_is_averaged_over_those_that_sent_it():
    sent = [{"a": torch.tensor([2.0])}, {"a": torch.tensor([6.0]), "b": torch.tensor([1.5])}, {}]
    merged = merge_buffers(sent, [3, 1, 5])
    assert merged["a"].item() == 3.0 and merged["b"].item() == 1.5
    assert sorted(merged) == ["a", "b"]


def test_a_variance_without_its_mean_stays_out_of_the_mixture():
    full = {MEAN: torch.tensor([1.0]), VARIANCE: torch.tensor([2.0])}
    got = merge_buffers([full, {VARIANCE: torch.tensor([50.0])}], [1, 1])
    assert got[MEAN].item() == 1.0 and got[VARIANCE].item() == 2.0
    alone = [{VARIANCE: torch.tensor([value])} for value in (2.0, 4.0)]
    assert merge_buffers(alone, [1, 1])[VARIANCE].item() == 3.0


@pytest.mark.parametrize("names", [(MEAN, VARIANCE), ("a", "b")])
def test_a_single_sender_is_copied_exactly_and_not_aliased(names):
    sent = {name: torch.tensor([0.1, 0.7]) for name in names}
    merged = merge_buffers([sent, {name: torch.ones(2) for name in names}], [0.3, 0])
    for name, value in sent.items():
        assert torch.equal(merged[name], value)
        assert merged[name].data_ptr() != value.data_ptr()


def test_all_weights_zero_is_refused():
    with pytest.raises(ValueError, match="sum above 0"):
        merge_buffers([{"a": torch.ones(1)}], [0])


@pytest.mark.parametrize(
    ("mean", "variance", "is_pair"),
    [
        ("running_mean", "running_var", True),
        ("x.running_mean", "y.running_var", False),
        ("my_running_mean", "my_running_var", False),
    ],
)
def test_only_the_two_buffers_of_a_batch_norm_are_a_mixture(mean, variance, is_pair):
    sent = [{mean: torch.tensor([m]), variance: torch.tensor([1.0])} for m in (0.0, 2.0)]
    assert merge_buffers(sent, [1, 1])[variance].item() == (2.0 if is_pair else 1.0)


@pytest.mark.parametrize(
    "norm", [torch.nn.utils.spectral_norm, torch.nn.utils.parametrizations.spectral_norm]
)
def test_the_vectors_of_a_spectral_norm_are_those_of_the_weightiest_contribution(norm):
    vectors = dict(torch.nn.Sequential(norm(torch.nn.Linear(3, 4))).named_buffers())
    opposite = {name: -one for name, one in vectors.items()} | {"0.cache_v": torch.ones(1)}
    assert len(vectors) == 2
    torch.testing.assert_close(spectral_vectors([opposite, vectors, {}], [2, 3, 4]), vectors)
