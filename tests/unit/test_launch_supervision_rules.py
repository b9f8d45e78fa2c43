"""Who is started again, when, and when it is given up: by a clock of the test's own."""

from __future__ import annotations

import signal

import pytest

from dd_lightning.experiment.running.restarts import (
    CRASH_LOOP,
    DONE,
    GIVE_UP,
    LEFT,
    MOST_BACK_OFF_S,
    RESTART,
)
from dd_lightning.experiment.running.supervisor import Supervisor
from dd_lightning.host import interrupt as signals
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.syncer.command import MOVED_CODE

pytestmark = pytest.mark.unit
KILLED = -9


def supervise(*roles, max_restarts=20, restart_after_s=1.0):
    """Their first processes were started, and none has joined yet."""
    supervisor = Supervisor(max_restarts, restart_after_s)
    for role in roles:
        supervisor.started(role)
    return supervisor


def joins(supervisor, learner):
    supervisor.feed({"event": "join", "learner": learner, "cause": "join"})


def test_a_killed_process_is_due_after_the_pause_and_handed_out_once():
    supervisor = supervise("learner 0")
    joins(supervisor, "0")
    what, why = supervisor.ended("learner 0", KILLED, 10.0)
    assert what == RESTART and "SIGKILL" in why
    assert supervisor.waiting == {"learner 0": 11.0} and supervisor.due(10.9) == []
    assert supervisor.due(11.0) == ["learner 0"] and supervisor.due(12.0) == []
    assert not supervisor.waiting


@pytest.mark.parametrize(("code", "what"), [(0, DONE), (130, LEFT), (-15, LEFT), (2, GIVE_UP)])
def test_who_ended_by_itself_or_for_a_wrong_setting_is_not_started_again(code, what):
    supervisor = supervise("learner 0")
    assert supervisor.ended("learner 0", code, 0.0)[0] == what
    assert not supervisor.waiting


def test_a_syncer_that_was_told_to_move_is_started_again_at_once():
    supervisor = supervise("syncer", max_restarts=0, restart_after_s=9.0)
    assert supervisor.ended("syncer", MOVED_CODE, 3.0)[0] == RESTART
    assert supervisor.waiting == {"syncer": 3.0}


def test_restarts_are_counted_per_process():
    supervisor = supervise("learner 0", "learner 1", max_restarts=1, restart_after_s=0.0)
    for learner in ("0", "1"):
        joins(supervisor, learner)
        assert supervisor.ended(f"learner {learner}", KILLED, 0.0)[0] == RESTART
    assert supervisor.due(0.0) == ["learner 0", "learner 1"]
    supervisor.started("learner 0")
    joins(supervisor, "0")
    what, why = supervisor.ended("learner 0", KILLED, 1.0)
    assert what == GIVE_UP and "started again 1 times" in why


def test_without_restarts_the_setting_is_named():
    what, why = supervise("learner 0", max_restarts=0).ended("learner 0", 1, 0.0)
    assert what == GIVE_UP and "launcher.max_restarts is 0" in why


def ends_at_once(restart_after_s, codes):
    """What is done, and the pauses before the starts, of lives that never join."""
    supervisor = supervise("learner 0", restart_after_s=restart_after_s)
    now, done, pauses = 0.0, [], []
    for code in codes:
        done.append(supervisor.ended("learner 0", code, now)[0])
        for due_s in supervisor.waiting.values():
            pauses.append(due_s - now)
            now = due_s
            assert supervisor.due(now) == ["learner 0"]
            supervisor.started("learner 0")
    return done, pauses


def test_failed_starts_are_tried_ever_more_slowly_and_given_up():
    what, pauses = ends_at_once(1.0, [1] * CRASH_LOOP)
    assert what == [RESTART] * (CRASH_LOOP - 1) + [GIVE_UP]
    assert pauses == [1.0, 2.0, 4.0, 8.0]


def test_ends_of_another_kind_are_no_loop():
    what, pauses = ends_at_once(1.0, [1, KILLED] * CRASH_LOOP)
    assert set(what) == {RESTART} and set(pauses) == {1.0}


def test_who_joins_in_between_is_no_loop():
    supervisor = supervise("learner 0")
    for turn in range(10):
        joins(supervisor, "0")
        supervisor.ended("learner 0", KILLED, turn)
        assert supervisor.waiting == {"learner 0": turn + 1.0}
        assert supervisor.due(turn + 1.0) == ["learner 0"]
        supervisor.started("learner 0")


def test_the_pause_has_a_bound():
    assert ends_at_once(100.0, [1])[1] == [100.0]
    assert ends_at_once(10.0, [1] * CRASH_LOOP)[1][-1] == MOST_BACK_OFF_S


def restarted():
    """A learner whose second process has not been heard of yet."""
    supervisor = supervise("learner 0")
    joins(supervisor, "0")
    supervisor.ended("learner 0", KILLED, 0.0)
    supervisor.started("learner 0")
    assert "had not joined" in supervisor.missing()[0]
    return supervisor


def test_a_new_process_that_a_restarted_syncer_hears_of_first_has_joined():
    """The syncer before was killed between its join and the row of it."""
    supervisor = restarted()
    supervisor.feed({"event": "syncer_start", "epoch": 2})
    supervisor.feed({"event": "join", "learner": "0", "cause": "re-attach"})
    assert "had not finished a step" in supervisor.missing()[0]
    supervisor.feed({"event": "state", "learner": "0", "state": "training"})
    assert not supervisor.missing()


def test_who_died_after_its_last_step_has_none_to_do():
    supervisor = restarted()
    joins(supervisor, "0")
    supervisor.feed({"event": "leave", "learner": "0"})
    assert not supervisor.missing()


def test_cancelled_restarts_are_not_due():
    supervisor = supervise("learner 0")
    supervisor.ended("learner 0", KILLED, 0.0)
    supervisor.cancel()
    assert not supervisor.waiting and supervisor.due(99.0) == []


def test_two_signals_at_once_are_one(monkeypatch):
    """A wrapper may pass Ctrl-C on, and a preemption may bring several signals."""
    clock = iter([10.0, 10.01, 12.0])
    monkeypatch.setattr(signals.time, "monotonic", lambda: next(clock))
    interrupt = Interrupt()
    interrupt._note(signal.SIGTERM, None)
    interrupt._note(signal.SIGINT, None)
    interrupt._note(signal.SIGTERM, None)  # however late it comes
    assert interrupt.requested and interrupt.signal == signal.SIGTERM
    with pytest.raises(KeyboardInterrupt):
        interrupt._note(signal.SIGINT, None)
