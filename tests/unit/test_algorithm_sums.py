"""Products and sums by pieces: as of whole float64 tensors, and the same with any threads."""

from __future__ import annotations

import pytest
import torch

from dd_lightning.algorithm import Average, radial_directional_average, weighted_average
from dd_lightning.algorithm import sums as sums
from dd_lightning.algorithm.codecs import Int4Codec, Int8Codec
from dd_lightning.algorithm.merge import Move, RadialDirectional, merge_fragment
from dd_lightning.algorithm.sums import computed
from tests.agreement import agreement

pytestmark = pytest.mark.unit
WEIGHTS = [0.3, 1.7, 2.9]


@pytest.fixture
def gradients():
    generator = torch.Generator().manual_seed(0)
    size = 5 * sums.PIECE + 17
    made = [torch.randn(size, generator=generator) for _ in WEIGHTS]
    return [made[0], made[1].to(torch.bfloat16), made[2].view(1, -1).t()[:, 0]]


class _Largest(torch.utils._python_dispatch.TorchDispatchMode):
    """Notes the most elements that an operation returns in memory that is none of `known`."""

    def __init__(self, *known):
        super().__init__()
        self.elements, self.known = 0, {t.untyped_storage().data_ptr() for t in known}

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            is_known = result.untyped_storage().data_ptr() in self.known
            self.elements = max(self.elements, 0 if is_known else result.numel())
        return result


def whole(gradients):
    return torch.stack([gradient.double() for gradient in gradients])


def test_an_average_and_products_equal_those_of_whole_float64_tensors(gradients):
    wide, weights = whole(gradients), torch.tensor(WEIGHTS, dtype=torch.float64)
    expected = (weights @ wide / weights.sum()).float()
    torch.testing.assert_close(weighted_average(gradients, WEIGHTS), expected)
    sources = [sums.Whole(gradient) for gradient in gradients]
    scale = float(wide[0] @ wide[0])
    for exact, error in ((False, 1e-6), (True, 1e-12)):
        found = sums.products(sources, exact=exact)
        torch.testing.assert_close(found, wide @ wide.t(), rtol=0, atol=error * scale)


def test_threads_change_no_bit(gradients):
    theta = torch.randn(gradients[0].shape, generator=torch.Generator().manual_seed(1))
    moves = [{"w": Move(theta, gradient)} for gradient in gradients]
    results = [
        merge_fragment(moves, WEIGHTS, RadialDirectional(), threads=threads)
        for threads in (1, 2, 3)
    ]
    alone = computed(results[0].gradients["w"])
    for threads, (merged, *rest) in enumerate(results[1:], start=2):
        assert torch.equal(computed(merged["w"], threads), alone) and tuple(rest) == results[0][1:]


def test_nothing_as_large_as_a_tensor_is_held_in_between(gradients):
    theta, out = torch.zeros(gradients[0].shape), torch.empty(gradients[0].shape)
    contributions = [{"w": Move(theta, gradient)} for gradient in gradients]
    with _Largest(theta, out, *gradients) as largest:
        merged = merge_fragment(contributions, WEIGHTS, RadialDirectional())
        for index, piece in enumerate(sums.pieces(out)):
            merged.gradients["w"].put(index, piece)
    assert 0 < largest.elements <= len(WEIGHTS) * sums.PIECE


@pytest.mark.parametrize("scale", [1e-30, 1e25])
def test_lengths_that_float32_cannot_square(gradients, scale):
    one, two = gradients[0] * scale, gradients[0].flip(0) * scale
    expected = float(one.double().norm())
    assert merge_fragment([{"w": one}], [1], Average()).norm == pytest.approx(expected, rel=1e-6)
    got = radial_directional_average([one, two], [1, 1])
    assert float(got.double().norm()) == pytest.approx(expected, rel=1e-5)


def test_directions_that_nearly_cancel_are_compared_exactly(gradients):
    one = gradients[0]
    two = -one + 0.01 * one.flip(0)
    wide = whole([one, two])
    expected = float((wide / wide.norm(dim=1, keepdim=True)).sum(0).norm()) / 2
    assert agreement([one, two], [1, 1]) == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (1,), (4, 5)])
def test_shapes_are_kept_those_without_elements_too(shape):
    ones = [torch.ones(shape), torch.ones(shape)]
    for merged in (weighted_average(ones, [1, 3]), radial_directional_average(ones, [1, 3])):
        assert merged.shape == shape and torch.equal(merged, torch.ones(shape))


def test_a_fragment_s_agreement_is_that_of_its_gradients(gradients):
    contributions = [{"weight": gradient} for gradient in gradients]
    merged, agreed, *_ = merge_fragment(contributions, WEIGHTS, RadialDirectional())
    assert agreed == agreement(gradients, WEIGHTS)
    assert torch.equal(computed(merged["weight"]), radial_directional_average(gradients, WEIGHTS))


@pytest.mark.parametrize("codec", [Int4Codec(), Int8Codec()], ids=["int4", "int8"])
@pytest.mark.parametrize("beyond", [0, 3 * 256, 17], ids=["pieces", "rows", "short row"])
def test_rounded_tensors_are_merged_without_decoding_and_as_if_decoded(gradients, codec, beyond):
    size = 4 * sums.PIECE + beyond
    tensors = [gradients[0][:size], 1e-3 * gradients[2][:size] + 1, -gradients[0][:size].abs()]
    opened = [codec.open(codec.encode(one), [size], torch.float32) for one in tensors]
    wide = torch.stack([computed(one) for one in opened]).double()
    if beyond != 17:
        for one in opened:
            one.put = None
    theta = torch.empty(size)
    moves = [Move(theta, one, theta, is_delta=True) for one in opened]

    found = sums.products(moves)
    torch.testing.assert_close(found, wide @ wide.t(), rtol=1e-10, atol=0)
    assert torch.equal(found, sums.products(moves, threads=2))
    out = computed(sums.WeightedSum(moves, WEIGHTS))
    expected = torch.tensor(WEIGHTS, dtype=torch.float64) @ wide
    torch.testing.assert_close(out.double(), expected, rtol=0, atol=3e-6)
    assert torch.equal(out, computed(sums.WeightedSum(moves, WEIGHTS), threads=2))
    assert torch.equal(computed(sums.WeightedSum(moves[:1], [1.0])), wide[0].float())


def test_a_rounded_move_from_an_older_version_has_what_happened_since(gradients):
    codec, (delta, _, theta) = Int4Codec(), (one[: sums.PIECE] for one in gradients)
    opened = codec.open(codec.encode(delta), delta.shape, torch.float32)
    move = Move(theta, opened, torch.zeros_like(theta), is_delta=True)
    assert torch.equal(computed(move), theta + computed(opened))


def test_zeros_on_the_widest_grid_stay_zeros_under_a_large_factor():
    codec, out = Int4Codec(), torch.ones(sums.PIECE)
    opened = codec.open(codec.encode(0 * out), out.shape, torch.float32)
    opened.rounded.grids.view("float32")[0] = 2.0**119
    assert opened.is_finite()
    assert not computed(sums.WeightedSum([opened], [1e4])).any()
