"""The codecs of 2 bits and 1 bit, and keyframes."""

import numpy as np
import pytest
import torch

from dd_lightning.algorithm import few_bits
from dd_lightning.algorithm.codecs import Int1Codec, Int2Codec
from dd_lightning.algorithm.keyframes import KeyframeCodec, row_distances
from dd_lightning.algorithm.sums import PIECE, pieces

pytestmark = pytest.mark.unit
SIZES = [1, 3, 255, 256, 257, 1000, PIECE + 77]


def normal(size, seed=0):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def there_and_back(codec, tensor):
    return codec.decode(codec.encode(tensor), tensor.shape, torch.float32)


@pytest.mark.parametrize("size", SIZES)
def test_one_bit_is_the_sign_times_the_mean_magnitude_of_the_row(size):
    tensor = normal(size)
    expected = torch.cat([row.sign() * row.abs().mean() for row in tensor.split(256)])
    torch.testing.assert_close(there_and_back(Int1Codec(), tensor), expected, rtol=1e-4, atol=0)


def test_two_bits_have_the_error_of_the_best_even_quantizer_for_normal_numbers():
    tensor = normal(100_003)
    error = (there_and_back(Int2Codec(), tensor) - tensor).square().mean()
    assert error == pytest.approx(0.1188, rel=0.03)


@pytest.mark.parametrize("codec", [Int1Codec(), Int2Codec()])
def test_zeros_stay_zeros_and_a_nan_is_noticed(codec):
    assert not there_and_back(codec, torch.zeros(300)).any()
    data = codec.encode(torch.tensor([1.0, float("nan")]))
    assert not codec.open(data, (2,), torch.float32).is_finite()


@pytest.mark.parametrize("scale", [0, few_bits.FULL_LENGTH])
@pytest.mark.parametrize("bits", [1, 2])
def test_the_compiled_loops_give_the_bits_of_numpy(bits, scale):
    a = (normal((80, 256)) * torch.logspace(-44, 37, 80)[:, None]).numpy()
    a[3], a[40, 7], a[41, 9] = 0, np.nan, -np.inf
    a[50, 3] *= 1000  # its scale reaches the limit
    zeros, results = np.zeros_like(a), []
    for kernels in (few_bits.PLAIN, few_bits.for_full_rows(True)):
        grids, codes = np.empty(80, np.uint32), np.empty((80, 32 * bits), np.uint8)
        left, out = np.empty(a.shape, np.uint16), np.empty_like(a)
        kernels.round_rows(bits + scale, grids, codes, a, zeros, zeros.astype(np.uint16), left)
        kernels.add_rows(bits, grids, codes, zeros, out)
        results.append((grids, codes, left, out))
    for plain, compiled in zip(*results, strict=True):
        np.testing.assert_array_equal(plain, compiled)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("spread", [0.0, 1e-7, 1e-3, 50.0])
def test_a_keyframe_makes_the_same_bits_of_every_copy_within_its_distances(size, spread):
    target, codec = normal(size), KeyframeCodec()
    copies = [target + seed * spread * normal(size, seed) for seed in range(3)]
    distances = np.max([row_distances(one, target) for one in copies], axis=0)
    frame = codec.open(bytearray(codec.num_bytes((size,), torch.float32)), (size,), torch.float32)
    frame.encode(target, distances)
    made = [torch.empty(size) for _ in copies]
    for copy, out in zip(copies, made, strict=True):
        for index, pair in enumerate(zip(pieces(copy), pieces(out), strict=True)):
            frame.add(index, *pair)
    assert len({one.numpy().tobytes() for one in made}) == 1
    assert (row_distances(made[0], target) <= distances / 13.9 + 1e-4).all()
