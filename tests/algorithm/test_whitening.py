"""The merge rules `adaptive`, `whitened` and `rda_rows`, beside an SVD and plain arithmetic."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm import products, whitening
from dd_lightning.algorithm.codecs import Int4Codec
from dd_lightning.algorithm.merge import (
    Adaptive,
    RadialDirectional,
    RadialDirectionalRows,
    Whitened,
    merge_fragment,
)
from dd_lightning.algorithm.sums import computed

pytestmark = pytest.mark.unit


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    torch.manual_seed(0)
    monkeypatch.setattr(products, "BLOCK", 16)
    monkeypatch.setattr(whitening, "LEAST_FOR_THREADS", 0)


def uneven(rows, columns):
    """A matrix whose singular values fall from 20 to 1."""
    left, values, right = torch.linalg.svd(torch.randn(rows, columns), full_matrices=False)
    return left * 20 ** torch.linspace(1, 0, len(values)) @ right


def whitened(matrix, **options):
    found = matrix.clone()
    whitening.whiten([found], **options)
    return found


def merged(name, tensors, rule, weights=None):
    contributions = [{name: one} for one in tensors]
    found = merge_fragment(contributions, weights or [1] * len(tensors), rule, frozenset({"embed"}))
    tensor = computed(found.gradients[name])
    assert found.norm == pytest.approx(float(tensor.double().norm()), rel=1e-4)
    return tensor


@pytest.mark.parametrize("shape", [(8, 8), (40, 70), (70, 33), (48, 48)])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_singular_vectors_and_length_stay_and_the_values_level(shape, scale):
    matrix = uneven(*shape)
    left, values, right = torch.linalg.svd(matrix, full_matrices=False)
    damping = values.square().mean() / 4
    level = values * (damping.sqrt() / 2 / values.norm(4) + damping / (damping + values**2))
    level *= values.norm() / level.norm()
    found = whitened(matrix * scale) / scale
    torch.testing.assert_close(found, left * level @ right, atol=1e-3, rtol=0)
    assert torch.linalg.cond(found) < 3.2


def test_both_arithmetics_agree_over_several_blocks(monkeypatch):
    monkeypatch.setattr(products, "BLOCK", 256)
    move = torch.randn(600, 530)
    torch.testing.assert_close(
        merged("w", [move, move], Whitened()), whitened(move), atol=1e-4, rtol=0
    )


def test_threads_change_no_bit():
    matrix = uneven(90, 70)
    assert torch.equal(whitened(matrix, tile=40), whitened(matrix, tile=40, threads=5))


def test_a_wide_matrix_is_whitened_in_strips():
    matrix = uneven(40, 70)
    strips = torch.cat([whitened(one) for one in matrix.split(20)])
    torch.testing.assert_close(whitened(matrix, tile=32), strips)
    assert sum(whitening.operations(40, 70, 32)) == 2 * sum(whitening.operations(70, 20))


def test_what_nobody_moved_stays_zero():
    matrix = uneven(40, 70)
    matrix[5], matrix[:, 9] = 0, 0
    found = whitened(matrix)
    assert not found[5].any() and not found[:, 9].any()
    assert not whitened(torch.zeros(8, 8)).any()


@pytest.mark.parametrize("rank", [1, 4])
def test_the_noise_of_int4_does_not_fill_an_update_of_low_rank(rank):
    basis, codec = torch.linalg.qr(torch.randn(128, rank)).Q, Int4Codec()
    common = torch.randn(rank, 256)
    moves = [basis @ (common + torch.randn(rank, 256) / 2) for _ in range(4)]
    sent = [codec.decode(codec.encode(one), one.shape, one.dtype) for one in moves]

    def noise(rule):
        found = merged("w", sent, rule)
        return float((found - basis @ basis.T @ found).norm())

    assert 0 < noise(Whitened()) < 1.2 * noise(RadialDirectional())


@pytest.mark.parametrize(
    ("name", "shape", "matrices"),
    [
        ("w[8:20]", (12, 30), (1, 12, 30)),
        ("experts.up", (3, 20, 12), (3, 20, 12)),
        ("conv.weight", (8, 4, 3, 3), (1, 8, 36)),
    ],
)
def test_parts_experts_and_kernels_are_whitened_as_their_matrices(name, shape, matrices):
    moves = [torch.randn(shape) for _ in range(3)]
    plain = merged(name, moves, RadialDirectional())
    expected = torch.stack([whitened(one) for one in plain.view(matrices)]).view(shape)
    torch.testing.assert_close(merged(name, moves, Whitened()), expected)
    assert not torch.allclose(expected, plain, atol=0.01)


@pytest.mark.parametrize("shape", [(), (40,), (1, 40), (0, 40), (1, 9, 8)])
def test_what_is_no_matrix_is_merged_by_rda(shape):
    moves = [torch.randn(shape) for _ in range(2)]
    assert torch.equal(Whitened()(moves, [1, 2]), merged("w", moves, RadialDirectional(), [1, 2]))


@pytest.mark.parametrize("name", ["w", "embed"])
def test_one_contribution_is_taken_as_it_is(name):
    move = uneven(20, 20)
    assert torch.equal(merged(name, [move], Whitened()), move)


def test_each_row_gets_the_mean_length():
    first, second = torch.randn(2, 3000, 100)  # a piece ends within a row
    first[:2], second[0], first[2] = 0, 0, -3.001 * second[2]
    mean = (first + 3 * second) / 4
    lengths = (first.norm(dim=1) + 3 * second.norm(dim=1)) / 4
    expected = torch.nn.functional.normalize(mean) * lengths[:, None]
    expected[2] = 2 * mean[2]  # they cancel
    found = merged("embed", [first, second], RadialDirectionalRows(), [1, 3])
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(found[:2], mean[:2])


@pytest.mark.parametrize("cosine", [-0.5, 0.0, 0.6, 1.0])
def test_adaptive_lengthens_by_the_cosine_between_learners(cosine):
    first, other = uneven(40, 70), uneven(40, 70)
    other -= first * (first * other).sum() / first.square().sum()
    moves = [first, cosine * first + (1 - cosine**2) ** 0.5 * other * first.norm() / other.norm()]
    plain, white = (merged("w", moves, rule) for rule in (RadialDirectional(), Whitened()))
    share, kept = max(0, cosine), (plain * white).sum() / plain.square().sum()
    gain = 1 + share**2 / 5
    assert kept < 0.9
    expected = gain * (1 + share * (1 / kept - 1)) * white
    torch.testing.assert_close(merged("w", moves, Adaptive()), expected, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(merged("w", moves, Adaptive(whitens=False)), gain * plain)
    rows = merged("embed", moves, RadialDirectionalRows())
    torch.testing.assert_close(merged("embed", moves, Adaptive()), gain * rows)


@pytest.mark.parametrize("tile", [2, 10, 64])
@pytest.mark.parametrize("rank", [1, 5, 39])
def test_learners_that_agree_lose_no_distance_by_whitening(tile, rank):
    move = torch.randn(2, 39, rank) @ torch.randn(rank, 50)
    found = merged("experts.up", [move, move], Adaptive(tile=tile))
    assert float((found * move).sum() / move.square().sum()) == pytest.approx(1.2, rel=1e-3)


@pytest.mark.parametrize("shape", [(40, 70), (70, 40)])
def test_bf16_products_err_far_less_than_int4(shape):
    matrix = uneven(*shape)
    assert 0 < (whitened(matrix, bf16=True) - whitened(matrix)).norm() < 0.01 * matrix.norm()


def test_a_few_huge_rows_do_not_break_the_inverse(monkeypatch):
    monkeypatch.setattr(products, "BLOCK", 128)
    matrix = torch.randn(500, 600)
    matrix[:2] = 1e4 * matrix[0]
    assert (whitened(matrix) - matrix).norm() < 1e-3 * matrix.norm()


def spoilt(kind, rows, columns):
    matrix = uneven(rows, columns)
    if kind == "rank one":
        return matrix[:, :1] * matrix[:1]
    if kind == "heavy tails":
        return matrix * torch.randn(rows, columns).mul(0.7).exp()
    if kind == "large rows and columns":
        matrix[:3] *= 30
        matrix[:, -5:] *= 30
    if kind == "zeros":
        matrix[::3], matrix[:, ::4] = 0, 0
    return matrix * {"tiny": 1e-30, "huge": 1e30}.get(kind, 1)


@pytest.mark.parametrize("shape", [(97, 200), (200, 97), (128, 128)])
@pytest.mark.parametrize(
    "kind", ["usual", "rank one", "heavy tails", "large rows and columns", "zeros", "tiny", "huge"]
)
def test_int8_products_err_far_less_than_int4(kind, shape):
    matrix = spoilt(kind, *shape)
    found, exact = whitened(matrix, int8_rows=2).double(), whitened(matrix).double()
    assert 0 < (found - exact).norm() < 0.045 * exact.norm()  # a cosine of 0.999
    assert not found[exact == 0].any()
    assert torch.equal(found.float(), whitened(matrix, int8_rows=2, threads=3))


def test_narrow_or_very_long_strips_keep_float32(monkeypatch):
    matrix = uneven(40, 70)
    assert torch.equal(whitened(matrix, int8_rows=41), whitened(matrix))
    monkeypatch.setattr(products, "MOST_INT8_COLUMNS", 69)
    assert torch.equal(whitened(matrix, int8_rows=2), whitened(matrix))


@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("shape", [(12, 30), (30, 12), (1, 30)])
def test_a_batch_of_small_matrices_is_whitened_like_each_alone(monkeypatch, shape, threads):
    monkeypatch.setattr(whitening, "BATCH", 9 * shape[0] * shape[1])
    stacks = [torch.randn(count, *shape) for count in (1, 1, 20, 3, 1)] + [torch.randn(9, 11)]
    for index, scale in enumerate([0, 1e-30, 1e30]):
        stacks[2][4 * index] *= scale
    shares = [0.0, 1.0, 0.5, 0.0, 0.2, 0.0]
    expected = [
        torch.stack([whitened(one, shared=[share]) for one in stack.view(-1, *stack.shape[-2:])])
        for stack, share in zip(stacks, shares, strict=True)
    ]
    squares = whitening.whiten(stacks, threads=threads, shared=shares)
    for stack, square, alone in zip(stacks, squares, expected, strict=True):
        scale = alone.abs().amax((1, 2), keepdim=True).clamp(min=1e-37)
        torch.testing.assert_close(stack / scale, alone / scale, atol=1e-4, rtol=0)
        assert square == pytest.approx(float(alone.double().square().sum()), rel=1e-4)
