"""Codecs: bytes on the wire, exactness, and refusal of what does not fit."""

from __future__ import annotations

import functools
import math
import struct

import pytest
import torch

from dd_lightning.algorithm import Codec, rounding
from dd_lightning.algorithm.checks import CODECS, resolve
from dd_lightning.algorithm.codecs import (
    BFloat16Codec,
    Int4Codec,
    Int8Codec,
    NoCodec,
    dtype_from_name,
    dtype_name,
)
from dd_lightning.algorithm.sums import PIECE, Difference, computed

pytestmark = pytest.mark.unit
FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]


def test_raw_bytes_are_little_endian_in_row_order():
    encoded = NoCodec().encode(torch.tensor([[1.0, -2.5], [3.0, 0.1]]).T)
    assert bytes(encoded) == struct.pack("<4f", 1.0, 3.0, -2.5, 0.1)


def test_bf16_bytes_are_the_upper_half_rounded_to_even():
    # 1 + 2^-8 lies halfway between two bfloat16 and goes to the even one, 1
    encoded = BFloat16Codec().encode(torch.tensor([1.0, -2.0, 1.00390625]))
    assert bytes(encoded) == bytes.fromhex("803f 00c0 803f")


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("shape", [(), (0, 3), (3, 5)])
def test_raw_round_trip_is_exact(dtype, shape):
    tensor = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    codec = NoCodec()
    encoded = codec.encode(tensor)
    assert encoded.nbytes == codec.num_bytes(shape, dtype)
    for buffer in (encoded, bytes(encoded), bytearray(encoded)):
        back = codec.decode(buffer, shape, dtype)
        assert back.dtype == dtype and torch.equal(back, tensor)


def test_raw_values_are_never_copied_unless_the_buffer_is_read_only():
    tensor = torch.zeros(2)
    encoded = NoCodec().encode(tensor)
    back, kept = (NoCodec().decode(b, (2,), torch.float32) for b in (encoded, bytes(encoded)))
    tensor.fill_(1.0)
    assert bytes(encoded) == struct.pack("<2f", 1.0, 1.0)
    assert back.tolist() == [1.0, 1.0] and kept.tolist() == [0.0, 0.0]


def test_decoding_needs_no_alignment():
    payload = b"x" + struct.pack("<2f", 1.5, -4.0)
    assert NoCodec().decode(memoryview(payload)[1:], (2,), torch.float32).tolist() == [1.5, -4.0]


@pytest.mark.parametrize("codec", [NoCodec(), BFloat16Codec()])
@pytest.mark.parametrize("change", [-1, 1, 4])
def test_a_wrong_number_of_bytes_is_refused(codec, change):
    size = codec.num_bytes((2, 3), torch.float32)
    message = rf"holds {size + change} bytes; shape \(2, 3\) .* exactly {size}"
    with pytest.raises(ValueError, match=message):
        codec.decode(bytes(size + change), (2, 3), torch.float32)


@pytest.mark.parametrize("codec", [NoCodec(), BFloat16Codec()])
def test_headers_that_make_no_sense_are_refused(codec):
    with pytest.raises(ValueError, match="dtype is 'object'; allowed: float32"):
        dtype_from_name("object")
    with pytest.raises(ValueError, match=r"dtype is torch.int64; allowed: float32"):
        codec.encode(torch.zeros(1, dtype=torch.int64))


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()])
@pytest.mark.parametrize("shape", [(), (0,), (1,), (3, 85), (256,), (257,), (5, 301), (900, 301)])
@pytest.mark.parametrize("size", [1.0, 1e-9, 1e12, 1e30])
def test_whole_numbers_are_off_by_half_a_step_of_their_row(codec, shape, size):
    tensor = size * torch.randn(shape, generator=torch.Generator().manual_seed(1))
    tensor.view(-1)[256:] *= 1e-3  # other rows, other steps
    encoded = codec.encode(tensor)
    assert encoded.nbytes == codec.num_bytes(shape, torch.float32)
    back = codec.decode(encoded, shape, torch.float32)
    assert back.shape == tensor.shape
    for row, found in zip(tensor.view(-1).split(256), back.view(-1).split(256), strict=True):
        if row.numel():
            ends = torch.cat((row, torch.zeros(1)))  # zero is on every grid
            step = float(ends.max() - ends.min()) / (2**codec.BITS - 1)
            assert float((row - found).abs().max()) <= 0.501 * step


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()])
def test_what_does_not_move_stays_where_it_is(codec):
    tensor = torch.randn(2000, generator=torch.Generator().manual_seed(0))
    tensor[300:1000] = 0
    assert not codec.decode(codec.encode(tensor), (2000,), torch.float32)[300:1000].any()


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()])
def test_whole_numbers_decode_as_their_format_says_without_any_rounding(codec):
    """So a processor that multiplies and adds in one step decodes the same bits as any other."""
    data = bytes(codec.encode(torch.randn(701, generator=torch.Generator().manual_seed(2))))
    codes = (
        data[12:] if codec.BITS == 8 else [q for two in data[12:] for q in (two % 16, two // 16)]
    )
    expected = []
    for index in range(701):
        grid = data[4 * (index // 256) :][:4]
        (scale,) = struct.unpack("<f", b"\0" + grid[1:])
        expected.append(scale * (codes[index] - grid[0]))  # in float64
    assert codec.decode(data, (701,), torch.float32).tolist() == expected
    assert not any(codes[701:])


def rounded(codec, *terms):
    """Of a − b + c: the bytes, at an odd address; what was left out; what they decode to."""
    shape = terms[0].shape
    data = torch.full((1 + codec.num_bytes(shape, torch.float32),), 77, dtype=torch.uint8)[1:]
    left_out = torch.empty(shape, dtype=torch.bfloat16)
    codec.open(memoryview(data.numpy()), shape, torch.float32).write(Difference(*terms), left_out)
    return data, left_out, codec.decode(memoryview(data.numpy()), shape, torch.float32)


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_the_compiled_loops_give_the_bits_of_numpy(codec, dtype, monkeypatch):
    generator, numel = torch.Generator().manual_seed(3), 2 * PIECE + 777
    sizes = 10 ** torch.linspace(-46, 38, numel, dtype=torch.float64)  # all that float32 has
    a, b, c = sizes * torch.randn(3, numel, generator=generator)
    for row, odd in enumerate((math.nan, -math.nan, math.inf, -math.inf), start=1000):
        a[256 * row + 5] = odd
    a[PIECE : PIECE + 256], a[PIECE + 256 : PIECE + 512] = 1, -1  # rows of one sign
    terms = a.to(dtype), b.to(dtype), c.bfloat16()
    fast = rounded(codec, *terms)
    asked = []
    monkeypatch.setattr(
        rounding, "for_full_rows", lambda large: asked.append(large) or rounding.PLAIN
    )
    torch.testing.assert_close(fast, rounded(codec, *terms), rtol=0, atol=0, equal_nan=True)
    assert set(asked) == {True}


@pytest.mark.parametrize("dtype", FLOATS)
def test_what_is_sent_and_what_is_left_out_make_the_whole_of_a_large_tensor(dtype):
    a, b, c = torch.randn(3, 1001, 601, generator=torch.Generator().manual_seed(4))
    a, b, c = a.to(dtype).T, b.to(dtype).T, c.bfloat16().T
    _, left_out, sent = rounded(Int4Codec(), a, b, c)
    missing = a.double() - b.double() + c.double() - sent
    torch.testing.assert_close(left_out.double(), missing, rtol=2**-8, atol=2e-6)


def test_small_tensors_need_no_compiler(monkeypatch):
    monkeypatch.setattr("dd_lightning.algorithm.rounding._compiled", functools.cache(pytest.fail))
    assert rounded(Int4Codec(), torch.ones(PIECE - 1), torch.zeros(PIECE - 1))[2].min() > 0.99


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()])
@pytest.mark.parametrize("numel", [300, PIECE])
def test_a_value_that_is_not_finite_is_still_seen_after_rounding(codec, numel):
    for bad in (math.nan, math.inf, -math.inf):
        tensor = torch.ones(numel)
        tensor[270] = bad
        opened = codec.open(codec.encode(tensor), (numel,), torch.float32)
        assert not opened.is_finite() and computed(opened)[270].isnan()


@pytest.mark.parametrize("dtype", FLOATS)
def test_dtype_names_go_both_ways(dtype):
    assert f"torch.{dtype_name(dtype)}" == str(dtype)
    assert dtype_from_name(dtype_name(dtype)) == dtype


def test_registered_codecs_keep_the_protocol():
    assert {name: resolve("codec", name, CODECS).encodes for name in CODECS} == {
        "none": "values",
        "bf16": "delta",
        "int8": "delta",
        "int4": "delta",
        "int2": "delta",
        "int1": "delta",
        "auto": "delta",
        "auto_int2": "delta",
        "topk": "delta",
    }
    for name in CODECS:
        codec = resolve("codec", name, CODECS)
        on_good_links = {"auto": "int4", "auto_int2": "int2"}.get(name, name)
        assert codec.name == on_good_links and isinstance(codec, Codec)


@pytest.mark.parametrize("codec", [BFloat16Codec(), Int8Codec(), Int4Codec()], ids=lambda c: c.name)
@pytest.mark.parametrize("shape", [(512, 512), (7, 300), (5,)])
def test_bytes_do_not_depend_on_the_default_dtype(codec, shape):
    """Lightning changes it for the whole process during each step under `bf16-true`, while the comm
    thread encodes."""
    tensor = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    expected = bytes(codec.encode(tensor))
    decoded = codec.decode(expected, shape, torch.float32)
    torch.set_default_dtype(torch.bfloat16)
    try:
        assert bytes(codec.encode(tensor)) == expected
        opened = codec.open(expected, shape, torch.float32)
        assert opened.is_finite() and torch.equal(computed(opened), decoded)
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("codec", [Int8Codec(), Int4Codec()], ids=lambda c: c.name)
@pytest.mark.parametrize("numel", [600, 1024])
def test_a_row_that_decodes_to_nothing_finite_is_seen(codec, numel):
    data = bytearray(codec.encode(torch.ones(numel)))
    assert codec.open(data, (numel,), torch.float32).is_finite()
    for scale in (math.nan, math.inf, 3e38, -3e38):
        data[8:12] = struct.pack("<f", scale)
        assert not codec.open(data, (numel,), torch.float32).is_finite()
