"""Θ on its way to learners that come, fall behind and miss some: all hold the same bits."""

from __future__ import annotations

from itertools import pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from dd_lightning.algorithm.sums import as_source
from dd_lightning.protocol.actions import SendFragment
from dd_lightning.protocol.delivery.kept_versions import KEPT_VERSIONS
from dd_lightning.protocol.messages import TensorInfo
from dd_lightning.transport.payload import PayloadCodec, PayloadError, encode_values
from dd_lightning.transport.versions import Published, ReceivedVersions
from tests.draws import examples

pytestmark = pytest.mark.property
TENSORS = (
    TensorInfo("w", (7, 50)),
    TensorInfo("b", (3,)),
    TensorInfo("norm.running_mean", (3,), "buffer", "w"),
    TensorInfo("late", (4,), "frozen"),
)
LEARNERS = 3
EVENTS = st.one_of(
    st.tuples(st.just("merge"), st.sampled_from([1e-3, 1.0, 0.0])),
    st.tuples(st.just("send"), st.integers(0, LEARNERS - 1)),
    st.tuples(st.just("forget"), st.integers(0, LEARNERS - 1)),
    st.tuples(st.just("unfreeze")),
)


class Course:
    """One fragment at the syncer, and at learners that get it now and then."""

    def __init__(self, codec: str) -> None:
        self.random = torch.Generator().manual_seed(0)
        self.codec = PayloadCodec(TENSORS, [[info.name for info in TENSORS]], codec)
        self.theta = {info.name: self.drawn(info.shape) for info in TENSORS[:3]}
        self.published = Published(self.codec, 0, (1, 0), encode_values(self.theta))
        self.wholes = {(1, 0): self.published.values}
        self.learners = [ReceivedVersions() for _ in range(LEARNERS)]
        self.heard: list = [None] * LEARNERS  # of what arrived: a version, perhaps an older one
        self.moved = 0.0

    def drawn(self, shape):
        return torch.randn(shape, generator=self.random)

    def merge(self, size):
        """Θ moves; learners get to hold the same but for half a scale of what was sent."""
        before = self.published.values
        for tensor in self.theta.values():
            tensor += size * self.drawn(tensor.shape)
        version = (1, self.published.version[1] + 1)
        self.published = self.published.next(version, self.theta, KEPT_VERSIONS - 1)
        self.wholes[version] = self.published.values
        assert len(self.published.older) < KEPT_VERSIONS
        for name, tensor in self.theta.items():
            held = self.published.values[name]
            if not self.codec.makes_up or name == "norm.running_mean" or name not in before:
                assert torch.equal(held, tensor)
            else:
                sent = (tensor - before[name]).abs().max()
                levels = 2**self.codec.codec.BITS - 1  # between -sent and sent
                assert (held - tensor).abs().max() <= 1.04 * sent / levels + 1e-6

    def unfreeze(self):
        self.theta.setdefault("late", self.drawn(4))

    def send(self, who):
        action = SendFragment("s", 1, 0, self.published.version, (1, 0), None, self.heard[who])
        message, sent = self.published.message(action)
        found = self.learners[who].take(self.codec, message, memoryview(bytes(sent.data)))
        assert found.keys() == self.published.values.keys()
        assert all(torch.equal(found[name], held) for name, held in self.published.values.items())
        behind = 99 if self.heard[who] is None else message.version[1] - self.heard[who][1]
        if self.codec.makes_up and behind < KEPT_VERSIONS and "late" not in self.theta:
            sizes = [self.codec.codec.num_bytes(shape, torch.float32) for shape in ((7, 50), (3,))]
            one = sum(sizes) + 12
            assert sent.data.nbytes == behind * one  # buffers as they are
        if torch.rand(1, generator=self.random) < 0.8:
            self.heard[who] = message.version  # else the word of it was lost

    def forget(self, who):
        """Another process."""
        self.learners[who], self.heard[who] = ReceivedVersions(), None


@pytest.mark.parametrize("codec", ["none", "bf16", "int8", "int4"])
@settings(max_examples=examples(60), deadline=None)
@given(events=st.lists(EVENTS, max_size=40))
def test_whoever_gets_a_version_holds_the_same_bits(codec, events):
    course = Course(codec)
    for name, *arguments in events:
        getattr(course, name)(*arguments)
    for version, values in course.wholes.items():
        found = course.published.at(version)
        assert (found is None) == (course.published.version[1] - version[1] >= KEPT_VERSIONS)
        for name in () if found is None else values.keys() - {"norm.running_mean"}:
            before = torch.empty_like(values[name]).view(-1)
            as_source(found[name]).put(0, before)
            later = [one[name] for of, one in course.wholes.items() if of >= version]
            moved = sum((new - old).abs() for old, new in pairwise(later))
            most = 1e-5 + (0 if course.codec.makes_up else 2**-8 * moved)
            assert ((before.view_as(values[name]) - values[name]).abs() <= most).all()


@pytest.mark.parametrize("names", [("late", "late"), ("w",), ("norm.running_mean",), ("other",)])
def test_only_what_was_frozen_is_called_unfrozen_and_once(names):
    course = Course("int4")
    course.unfreeze()
    course.merge(1.0)
    course.merge(1.0)
    _, sent = course.published.older[-1]
    assert sent.payload.unfrozen == ("late",)
    with pytest.raises(PayloadError, match="layout"):
        course.codec.open_changes(0, replace(sent.payload, unfrozen=names), sent.data)


def test_a_change_of_what_never_came_or_that_makes_something_else_is_refused():
    course = Course("int4")
    course.merge(1.0)
    action = SendFragment("s", 1, 0, (1, 1), (1, 0), None, (1, 0))
    message, sent = course.published.message(action)
    assert message.since == (1, 0)
    with pytest.raises(PayloadError, match="version"):
        course.learners[0].take(course.codec, message, sent.data)
    other = Course("int4")
    other.theta["w"] += 1e-3
    first = Published(other.codec, 0, (1, 0), encode_values(other.theta))
    start, whole = first.message(SendFragment("s", 1, 0, (1, 0), (1, 0), None))
    course.learners[1].take(course.codec, start, whole.data)
    with pytest.raises(PayloadError, match="checksum"):
        course.learners[1].take(course.codec, message, sent.data)
    with pytest.raises(PayloadError, match="codec"):  # no contribution either
        course.codec.decode(0, message.payload, sent.data)
