"""A learner on a thin downlink that has fallen far behind gives up its own values."""

import pytest
from msgspec.structs import replace

from dd_lightning.protocol import LearnerCore, SyncerConfig
from tests.unit.test_learner_core import Scalars, fragment

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("coarse", "keep", "expected"), [(True, False, 100), (True, True, 102), (False, False, 51)]
)
def test_a_coarse_copy_is_never_mixed_with_stale_values(coarse, keep, expected):
    algorithm = SyncerConfig.load({"algorithm": {"apply": "auto"}}).algorithm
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
