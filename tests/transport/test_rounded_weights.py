"""Weights in 8 bits, and the keyframe that leads from them onto the main copy."""

import pytest
import torch

from dd_lightning.protocol.actions import MAIN, ROUNDED, CoarseCopy, DownloadPlan, SendFragment
from dd_lightning.protocol.delivery.downloads import KEPT_CHANGES
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.transport.payload import PayloadCodec, PayloadError, encode_values
from dd_lightning.transport.versions import Published, ReceivedVersions

pytestmark = pytest.mark.unit
TENSORS = (
    TensorInfo("weight", (40, 250)),
    TensorInfo("variance", (9,), "buffer"),
    TensorInfo("thawed", (300,), "frozen"),
    TensorInfo("frozen", (300,), "frozen"),
)
CODEC = PayloadCodec(TENSORS, [[one.name for one in TENSORS]], "auto")


@pytest.fixture
def first():
    torch.manual_seed(0)
    values = {one.name: torch.randn(one.shape) ** 3 for one in TENSORS[:3]}
    return Published(CODEC, 0, (1, 1), encode_values(values))


def download(published, learner, since=None, copy=MAIN):
    action = SendFragment("", 1, 0, published.version, (1, 1), None, since, copy)
    message, sent = published.message(action)
    return learner.take(CODEC, message, sent.data), sent.data.nbytes / published.whole.data.nbytes


def test_only_trained_weights_are_rounded(first):
    values, size = download(first, ReceivedVersions(), copy=ROUNDED)
    assert size < 0.28 and "frozen" not in values
    assert all(values[name].equal(first.values[name]) for name in ("variance", "thawed"))
    error = (values["weight"] - first.values["weight"]).abs().max()
    assert 0 < error <= first.values["weight"].abs().max() / 254


def test_the_syncer_takes_no_rounded_weights(first):
    with pytest.raises(PayloadError, match="values by codec int8"):
        CODEC.open(0, first.copy(ROUNDED).payload, first.copy(ROUNDED).data)


@pytest.mark.parametrize("rate", [0.0, 1e-6, 1e-2, 10.0])
def test_one_keyframe_gives_everybody_the_same_bits_and_later_changes_refine_them(first, rate):
    joiner, other, late = ReceivedVersions(), ReceivedVersions(), ReceivedVersions()
    download(first, joiner, copy=ROUNDED)
    theta = {name: one + rate * torch.randn_like(one) for name, one in first.values.items()}
    second = first.next((1, 2), theta, KEPT_CHANGES, plan=DownloadPlan(traced=((1, MAIN),)))
    download(second, other)
    download(second, late)
    keyframe = CoarseCopy(MAIN, 0, ((1, ROUNDED), (2, MAIN)), ("joiner",))
    plan = DownloadPlan((keyframe,), traced=((1, MAIN), (2, MAIN)))
    newest = second.next((1, 3), theta, KEPT_CHANGES, plan=plan)
    for learner, since in ((joiner, (1, 1)), (other, (1, 2))):
        values, size = download(newest, learner, since)
        assert size < 0.14 and all(values[name].equal(newest.values[name]) for name in theta)
    for number in range(4, 10):
        newest = newest.next((1, number), theta, KEPT_CHANGES)
    torch.testing.assert_close(download(newest, joiner, (1, 3))[0], theta)
    assert download(newest, late, (1, 2))[1] == 1  # no changes lead across the keyframe


def test_a_version_that_skips_numbers_comes_whole(first):
    download(first, learner := ReceivedVersions())
    theta = {name: 2 * one for name, one in first.values.items()}
    values, size = download(first.next((1, 5), theta, KEPT_CHANGES), learner, (1, 1))
    assert size == 1 and values["weight"].equal(theta["weight"])
