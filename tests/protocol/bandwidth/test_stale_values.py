"""A learner on a thin downlink that has fallen far behind gives up its own values."""

import pytest
from msgspec.structs import replace

from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.learner_core import LearnerCore
from tests.unit.test_learner_core import Scalars, fragment

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("coarse", "keep", "expected"), [(True, False, 100), (True, True, 102), (False, False, 51)]
)
def test_a_coarse_copy_is_never_mixed_with_stale_values(coarse, keep, expected):
    algorithm = SyncerConfig.load({"algorithm": {"apply": "mix"}}).algorithm
    core = LearnerCore(values := Scalars(1), 1, algorithm, deltas=True)
    core.on_fragment(*fragment())
    core.boundary(0.0)
    for _ in range(algorithm.sync_every):
        core.stepped(1)
    values.move(2)
    message, tensors = fragment(version=(1, 40), round_=(1, 40), value=100.0)
    core.on_fragment(replace(message, coarse=coarse, keep=keep), tensors)
    core.boundary(1.0)
    assert values.read(0)["p0"].item() == expected


@pytest.mark.parametrize(
    ("codec", "floor", "expected"), [("none", 0, 51), ("int8", 0, 100), ("none", 1, 100)]
)
def test_rounded_weights_and_weights_below_the_floor_are_not_mixed_in(codec, floor, expected):
    algorithm = SyncerConfig.load({"algorithm": {"apply": "mix"}}).algorithm
    core = LearnerCore(values := Scalars(1), 1, algorithm, deltas=True)
    message, tensors = fragment()
    core.on_fragment(replace(message, payload=replace(message.payload, codec=codec)), tensors)
    core.boundary(0.0)
    core.stepped(1)
    values.move(2)
    message, tensors = fragment(version=(1, 2), round_=(1, 2), value=100.0)
    core.on_fragment(replace(message, floor=floor), tensors)
    core.boundary(1.0)
    assert values.read(0)["p0"].item() == expected
