"""Learners beyond the planned ones share the data evenly, in whatever order they ask and join."""

import pytest

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.run_state import Start
from dd_lightning.protocol.syncer_core import SyncerCore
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


def test_a_learner_that_an_earlier_start_has_admitted_keeps_its_data_and_is_named():
    core = ScriptedCore(2).started("0")
    core.join("7", generation=1, data_slot=0)  # it had not loaded the weights yet
    assert core.sent("7", msg.Welcome)[-1].data_slot == 0
    assert "repeats that of slot 0" in str(core.events("note"))


def test_a_learner_that_gets_its_slot_back_from_a_newcomer_is_said_to_repeat_its_batches():
    core = ScriptedCore(2, max_learners=2).started("0", "1")
    core.core.disconnected("1", core.now)
    core.advance(core.config.timeouts.rejoin + 1, beats=("0",))
    core.join("7")
    assert core.sent("7", msg.Welcome)[-1].data_slot == 1
    core.core.disconnected("7", core.now)
    core.join("1", session="again", number=2, generation=1, data_slot=1)
    assert core.sent("again", msg.Welcome)[-1].data_slot == 1
    assert "trained twice" in str(core.events("note"))


def test_a_restart_without_a_checkpoint_gives_no_slot_twice():
    core = ScriptedCore(2)
    start = Start(slots={"70": 0, "80": 1})
    run_id = core.core.run.run_id
    core.core = SyncerCore(core.config, run_id=run_id, epoch=2, resumed=True, start=start)
    core.join("80")  # a new process, while the other learner has trained on
    core.join("70", generation=1, data_slot=0)
    assert [core.sent(name, msg.Welcome)[-1].data_slot for name in ("70", "80")] == [0, 1]
