"""In 2 bits and 1 bit, an update goes as far along its own direction as it does uncompressed."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from dd_lightning.algorithm.codecs import Int1Codec, Int2Codec, codec_of_downloads
from dd_lightning.algorithm.outer import build_outer_optimizer
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.layout import build_layout
from dd_lightning.protocol.messages import Contribution, ContributionHeader, Payload, TensorInfo
from dd_lightning.syncer.module import Merger, Theta
from dd_lightning.transport.payload import PayloadCodec

pytestmark = pytest.mark.property
CODECS = {"int2": Int2Codec(), "int1": Int1Codec()}
SHAPE = (40, 250)  # the codec's last row is short
SEEDS = st.integers(0, 2**32)


def rounded(codec, tensor):
    return codec.decode(codec.encode(tensor), tensor.shape, torch.float32)


def share_along(update, found):
    return float((found.double() * update).sum() / update.double().square().sum())


def merger_after(uploads, codec, upload_codec):
    """Return a merger that began at zero, and has merged each of these in a round of its own."""
    settings = {"fragments": 1, "codec": codec, "outer": {"lr": 1.0, "momentum": 0.0}}
    settings |= {"max_norm_ratio": None}
    algorithm = SyncerConfig.load({"algorithm": settings}).algorithm
    theta = Theta(build_layout([TensorInfo("w", SHAPE)], algorithm), {"w": torch.zeros(SHAPE)})
    merger = Merger(theta, algorithm, [(1, 0)])
    optimizer = build_outer_optimizer(theta.root.parameters(), algorithm.outer)
    payload = Payload(codec=upload_codec, kind="delta", parts=(), num_bytes=0, digest="")
    for number, sent in enumerate(uploads, start=1):
        header = ContributionHeader(
            generation=1, epoch=1, round=number, fragment=0, step=24 * number, steps=24, tokens=24,
            odometer=24 * number, base=(1, number - 1), payload=payload,
        )  # fmt: skip
        upload = Contribution(header, {"w": sent}, learner="0", weight=1.0)
        merger.merge(Merge(1, number, 0, (1, number), (upload,), False), optimizer)
    return merger


def uploaded(update, name):
    codec = PayloadCodec([TensorInfo("w", SHAPE)], [["w"]], name).codec
    return CODECS[codec.name].decode(codec.encode(update), SHAPE, torch.float32)


def downloaded(update, name):
    return -merger_after([update], name, "none").held()["w"]


def normal(seed):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed))


@given(seed=SEEDS, power=st.integers(-8, 2), tail=st.floats(0.5, 1.5))
def test_two_bits_keep_the_length_along_an_update(seed, power, tail):
    update = 10.0**power * normal(seed).sign() * normal(seed).abs() ** tail
    for found in (
        uploaded(update, "int2"),
        uploaded(update, "auto_int2"),
        downloaded(update, "int2"),
    ):
        assert share_along(update, found) == pytest.approx(1, abs=1e-3)


def test_one_bit_keeps_the_length_of_downloads_only():
    update = normal(0)
    assert share_along(update, downloaded(update, "int1")) == pytest.approx(1, abs=1e-3)
    assert share_along(update, uploaded(update, "int1")) == pytest.approx(2 / math.pi, abs=0.01)


@given(seed=SEEDS, skew=st.integers(0, 30), name=st.sampled_from(list(CODECS)))
def test_a_downloads_error_is_no_longer_than_it_however_few_numbers_are_large(seed, skew, name):
    numbers = torch.randn(256, generator=torch.Generator().manual_seed(seed))
    change = numbers.sign() * numbers.abs() ** skew
    error = change - rounded(codec_of_downloads(CODECS[name]), change)
    assert error.double().norm() <= 1.001 * change.double().norm()
