"""Learners beyond the planned ones share the data evenly, in whatever order they ask and join."""

import pytest

from dd_lightning.protocol import messages as msg
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("planned", [2, 33])
def test_extra_learners_that_ask_together_get_different_slots(planned):
    core = ScriptedCore(planned).started(*map(str, range(planned)))
    count, told = core.config.num_data_slots, {}
    for name in map(str, range(500, 506)):
        core.join(name, session=f"ask {name}", number=0, asks_slot=True)
        told[name] = core.sent(f"ask {name}", msg.SlotGiven)[-1].index
    assert list(told.values()) == [(planned + one) % count for one in range(6)]
    for name, slot in reversed(told.items()):
        core.join(name, data_slot=slot)
        assert [one.data_slot for one in core.sent(name, msg.Welcome)] == [slot]
