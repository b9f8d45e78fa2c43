"""A change is dated where a learner takes it, and a loss on new data is no ruin."""

import pytest

from dd_lightning.protocol.messages import Progress
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
OLD = {"task.data.path": "a", "task.module.lr": "a"}


def train(core, losses):
    for loss in losses:
        step, generation = core.member("0").step + 20, core.member("0").generation
        report = Progress(generation=generation, step=step, odometer=10 * step, losses=(loss,) * 20)
        core.receive("0", report)
    return core.core.status(core.now)["ruined"]


def after_a_crash(key, *losses):
    """The learner lives on to step 1,000, trains on, and is then restarted with the change."""
    core = ScriptedCore(learners=1)
    core.join("0", settings=OLD)
    train(core.started("0"), [5.5, 2.0])
    held = {"versions": tuple(core.core.run.versions), "pending": ((0, 0),) * 2, "epoch": 1}
    core.core = SyncerCore(core.config, run_id="r", epoch=2, restored=core.core.state())
    assert core.core.run.learner_settings.known == {"0": OLD}
    core.join("0", settings=OLD, number=2, generation=1, continues=True, step=1000, **held)
    train(core, losses)
    assert not core.events("settings_taken")
    step = core.member("0").step
    core.join("0", settings=OLD | {key: "b"}, incarnation="0-b", takeover=True, step=step)
    return core


def test_a_change_is_dated_at_the_restart_of_its_learner():
    core = after_a_crash("task.module.lr", 2.0)
    assert [row["step"] for row in core.events("settings_taken")] == [1020]
    assert "from step 1020 on, learner 0 has its new task.module.lr" in core.core.run.notices.notes


def test_harder_data_is_no_ruin_but_a_later_rise_is():
    core = after_a_crash("task.data.path", 2.0)
    assert not train(core, [5.2] * 5)
    assert "from 2.2 to 5.2" in train(core, [2.2, *[5.2] * 3])


def test_a_rise_after_another_change_or_before_new_data_is_a_ruin():
    assert train(after_a_crash("task.module.lr", 2.0), [5.2] * 3)
    assert train(after_a_crash("task.data.path", *[5.2] * 3), [5.2])
