"""A resume is refused where the run would go on with something else than the command says."""

import pytest

from dd_lightning.errors import SettingError
from dd_lightning.launch.resuming.extension import changes_in, refuse_misleading

pytestmark = pytest.mark.unit
STORED = {"task": {"script": "train.py"}, "timeouts": {"round": 77}}


def test_only_the_runs_own_script_may_be_named():
    refuse_misleading(["task.script=./train.py"], {"task": {"script": "./train.py"}}, STORED)
    with pytest.raises(SettingError, match=r"'other\.py', but the run trains 'train\.py'"):
        refuse_misleading(["task.script=other.py"], {"task": {"script": "other.py"}}, STORED)


def test_a_reference_must_mean_the_runs_value():
    overrides = ["timeouts.flush=${timeouts.round}"]
    refuse_misleading(overrides, {"timeouts": {"round": 77}}, STORED)
    with pytest.raises(SettingError, match=r"timeouts\.flush refers to timeouts\.round"):
        refuse_misleading(overrides, {"timeouts": {"round": 60}}, STORED)


def test_a_deleted_setting_does_not_become_null():
    overrides = ["~algorithm.max_norm_ratio"]
    assert changes_in(overrides, {"algorithm": {}}) == {}
    with pytest.raises(SettingError, match="Give it a value, or null"):
        refuse_misleading(overrides, {"algorithm": {}}, {"algorithm": {"max_norm_ratio": 7}})
