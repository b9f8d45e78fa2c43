"""A finished run that is resumed for more training waits for its new learners."""

import pytest

from dd_lightning.protocol.actions import Done
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


@pytest.mark.parametrize(
    ("config", "wait_s"),
    [
        ({"max_steps": 50}, 10),
        ({"max_steps": 100, "timeouts": {"queue": 200}}, 200),
        ({"timeouts": {"stay": 300}}, 300),
    ],
)
def test_how_long_it_waits(config, wait_s):
    first = ScriptedCore(1, config).started("0").core
    state = first.state() | {"finished": ["0"], "plan_done": True, "progress": 50, "training": 0}
    core = SyncerCore(first.config, run_id="r", epoch=2, restored=state)
    for now in (0, wait_s - 1, wait_s):
        core.tick(now)
        assert any(isinstance(one, Done) for one in core.take()) == (now == wait_s)
