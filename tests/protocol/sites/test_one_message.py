"""An operator's own act gives no warning, and an added site takes nothing from an evicted one."""

import pytest

from dd_lightning.protocol import messages as msg
from dd_lightning.protocol.sites.site_states import CRASHED, LEFT, STOPPED
from dd_lightning.protocol.syncer_core import SyncerCore
from tests.scripted_core import ScriptedCore

pytestmark = pytest.mark.unit
PLANNED = ("0", "1", "2")


def old_run(**config):
    """Return a run of three sites that is older than `timeouts.start`."""
    core = ScriptedCore(3, {"planned": list(PLANNED), **config}).started(*PLANNED)
    core.core.run.attendance.follow_keys(PLANNED, core.now)
    train(core, 2, *PLANNED)
    return core


def train(core, starts, *learners):
    core.advance(starts * core.config.timeouts.start, learners)


def said(core, kind):
    return [row["text"] for row in core.events(kind) if "learner " in row["text"]]


def leave(core, learner):
    core.receive(learner, msg.Goodbye(generation=1, reason="Terminated"))


def test_an_added_site_has_the_whole_time_to_come():
    core = old_run()
    core.core.run.attendance.follow_keys([*PLANNED, "7"], core.now)
    train(core, 0.9, *PLANNED)
    assert said(core, "warning") == []
    train(core, 0.2, *PLANNED)
    (warning,) = said(core, "warning")
    assert warning.startswith("learner 7 has not joined yet")
    core.join("7")
    assert "learner 7 has joined" in said(core, "note") and said(core, "warning") == [warning]


def test_stopped_sites_are_notes_even_if_the_run_is_unwell_without_them():
    core = old_run()
    for learner in "12":
        leave(core, learner)
        for _ in range(2):  # a report may come twice
            core.core.run.attendance.explain(learner, LEFT, STOPPED)
    train(core, 2, "0")
    assert said(core, "warning") == []
    assert said(core, "note") == [f"learner {name} has left by `join --stop`" for name in "12"]


def kill(core, session):
    core.core.disconnected(session, core.now)
    core.carry_out()


def test_a_planned_kill_is_a_note_and_a_further_crash_a_warning():
    core = old_run(planned_kills=["1"])
    kill(core, "1")
    train(core, 0.5, "0", "2")  # longer than `timeouts.lease`
    core.join("1", "second", incarnation="1-b")
    assert said(core, "warning") == [] and "learner 1 is back" in said(core, "note")
    kill(core, "second")
    core.join("1", "third", incarnation="1-c")
    (warning,) = said(core, "warning")
    assert warning.startswith("learner 1 has crashed")


def test_a_learner_that_stays_away_after_a_planned_kill_is_a_warning():
    core = old_run(planned_kills=["1"])
    kill(core, "1")
    train(core, 1.2, "0", "2")
    (warning,) = said(core, "warning")
    assert warning.startswith("learner 1 is lost")


def test_a_site_that_reports_a_crash_is_not_offered_for_revoking():
    core = old_run()
    core.core.run.attendance.explain("1", CRASHED, "out of memory")
    core.carry_out()
    (warning,) = said(core, "warning")
    assert "out of memory" in warning and "revoke" not in warning


@pytest.mark.parametrize("is_revoked", [False, True])
def test_an_evicted_site_keeps_its_data_until_its_key_is_revoked(is_revoked):
    core = old_run()
    run = core.core.run
    slot = run.arrivals.slots["1"]
    leave(core, "1")
    run.attendance.follow_keys({*PLANNED, "7"} - ({"1"} if is_revoked else set()), core.now)
    core.join("7")
    assert run.arrivals.slots.get("7" if is_revoked else "1") == slot
    assert core.sent("7", msg.Welcome) and said(core, "warning") == []


def test_a_resumed_run_gives_a_revoked_sites_data_to_its_successor_at_once():
    core = old_run()
    slot = core.core.run.arrivals.slots["1"]
    core.core = SyncerCore(core.config, run_id="r", epoch=2, restored=core.core.state())
    core.core.run.attendance.follow_keys({"0", "2", "7"}, core.now)
    for name in "027":
        core.join(name, incarnation=f"{name}-b")
    assert core.core.run.arrivals.slots.get("7") == slot
