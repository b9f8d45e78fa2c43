"""Learners of 0.7.0 and 0.8.0 refuse an `algorithm.auto_version` above 2, and are not told one."""

import pytest

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.protocol.defaults.older_learners import taken_back
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("release", "version", "told"),
    [("0.7.0", 3, 2), ("0.8.0", 3, 2), ("0.8.0", 2, 2), ("0.8.0", 1, 1), ("0.9.0", 3, 3)],
)
def test_a_learner_gets_a_version_that_it_knows_and_can_give_the_true_one_back(
    release, version, told
):
    core = ScriptedCore(learners=2, auto_version=version)
    core.join("0", release=release)
    (welcome,) = core.sent("0", msg.Welcome)
    assert SyncerConfig.load(welcome.config).algorithm.auto_version == told
    assert taken_back(welcome.config["algorithm"]) == core.core.run.config.to_dict()["algorithm"]
