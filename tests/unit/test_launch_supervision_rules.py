"""Who is started again, when, and when it is given up: by a clock of the test's own."""

from __future__ import annotations

import signal
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dd_lightning.errors import ExitCode
from dd_lightning.experiment.running.jobs import RunJobs
from dd_lightning.host import interrupt as signals
from dd_lightning.host.interrupt import Interrupt
from dd_lightning.protocol.safeguards.health import KEPT_OUT
from dd_lightning.supervision.processes import Process
from dd_lightning.supervision.restarts import (
    CRASH_LOOP,
    DONE,
    GIVE_UP,
    LEFT,
    MOST_BACK_OFF_S,
    RESTART,
    Restarts,
)
from dd_lightning.supervision.supervisor import Job, Supervisor

pytestmark = pytest.mark.unit
KILLED = -9


class Stub(Process):
    """A process that ends when the test gives it a code."""

    def __init__(self, name, again):
        self.name, self.code = name, None

    def exit_code(self):
        return self.code


class Jobs(RunJobs):
    """A run's supervisor with stubs as its processes. None has joined yet."""

    def __init__(self, *roles, max_restarts=20, restart_after_s=1.0):
        self.now = 0.0
        settings = SimpleNamespace(max_restarts=max_restarts, restart_after_s=restart_after_s)
        super().__init__(settings, Path("no run"), Stub, print, lambda: self.now)
        for role in roles:
            self.start_role(role)

    def joins(self, learner):
        self.attendance.feed({"event": "join", "learner": learner, "cause": "join"})

    def ends(self, role, code):
        self.running[role].code = code
        (ended,) = self.reap()
        return ended.decision

    def running_at(self, now):
        self.now = now
        self.restart_due()
        return list(self.running)


def test_a_killed_process_is_started_once_after_the_pause():
    jobs = Jobs("learner 0")
    jobs.joins("0")
    jobs.now = 10.0
    decision = jobs.ends("learner 0", KILLED)
    assert decision.what == RESTART and "SIGKILL" in decision.why
    assert jobs.waiting == {"learner 0": 11.0} and jobs.running_at(10.9) == []
    assert jobs.running_at(11.0) == ["learner 0"] and not jobs.waiting


@pytest.mark.parametrize(("code", "what"), [(0, DONE), (130, LEFT), (-15, LEFT), (2, GIVE_UP)])
def test_who_ended_by_itself_or_for_a_wrong_setting_is_not_started_again(code, what):
    jobs = Jobs("learner 0")
    assert jobs.ends("learner 0", code).what == what and not jobs.waiting


def test_a_syncer_that_was_told_to_move_is_started_again_at_once():
    jobs = Jobs("syncer", max_restarts=0, restart_after_s=9.0)
    assert jobs.ends("syncer", ExitCode.MOVED).what == RESTART
    assert jobs.running_at(0.0) == ["syncer"]


def test_restarts_are_counted_per_process():
    jobs = Jobs("learner 0", "learner 1", max_restarts=1, restart_after_s=0.0)
    for learner in ("1", "0"):
        jobs.joins(learner)
        assert jobs.ends(f"learner {learner}", KILLED).what == RESTART
    assert jobs.running_at(0.0) == ["learner 0", "learner 1"]
    jobs.joins("0")
    decision = jobs.ends("learner 0", KILLED)
    assert decision.what == GIVE_UP and "started again 1 times" in decision.why


def test_without_restarts_the_setting_is_named():
    decision = Jobs("learner 0", max_restarts=0).ends("learner 0", 1)
    assert decision.what == GIVE_UP and "launcher.max_restarts is 0" in decision.why


def test_a_learner_that_the_guard_keeps_out_is_not_started_again():
    jobs = Jobs("learner 0")
    jobs.joins("0")
    jobs.attendance.feed({"event": "dead", "learner": "0", "cause": KEPT_OUT})
    assert jobs.ends("learner 0", 1).what == GIVE_UP


def ends_at_once(restart_after_s, codes):
    """What is done, and the pauses before the starts, of lives that never join."""
    jobs = Jobs("learner 0", restart_after_s=restart_after_s)
    done, pauses = [], []
    for code in codes:
        done.append(jobs.ends("learner 0", code).what)
        for due_s in list(jobs.waiting.values()):
            pauses.append(due_s - jobs.now)
            assert jobs.running_at(due_s) == ["learner 0"]
    return done, pauses


def test_failed_starts_are_tried_ever_more_slowly_and_given_up():
    what, pauses = ends_at_once(1.0, [1] * CRASH_LOOP)
    assert what == [RESTART] * (CRASH_LOOP - 1) + [GIVE_UP]
    assert pauses == [1.0, 2.0, 4.0, 8.0]


def test_ends_of_another_kind_are_no_loop():
    what, pauses = ends_at_once(1.0, [1, KILLED] * CRASH_LOOP)
    assert set(what) == {RESTART} and set(pauses) == {1.0}


def test_who_joins_in_between_is_no_loop():
    jobs = Jobs("learner 0")
    for turn in range(10):
        jobs.joins("0")
        jobs.ends("learner 0", KILLED)
        assert jobs.waiting == {"learner 0": turn + 1.0}
        assert jobs.running_at(turn + 1.0) == ["learner 0"]


def test_the_pause_has_a_bound():
    assert ends_at_once(100.0, [1])[1] == [100.0]
    assert ends_at_once(10.0, [1] * CRASH_LOOP)[1][-1] == MOST_BACK_OFF_S


def restarted():
    """A learner whose second process has not been heard of yet."""
    jobs = Jobs("learner 0")
    jobs.joins("0")
    jobs.ends("learner 0", KILLED)
    jobs.running_at(1.0)
    assert "had not joined" in jobs.attendance.missing()[0]
    return jobs


def test_a_new_process_that_a_restarted_syncer_hears_of_first_has_joined():
    """The syncer before was killed between its join and the row of it."""
    attendance = restarted().attendance
    attendance.feed({"event": "syncer_start", "epoch": 2})
    attendance.feed({"event": "join", "learner": "0", "cause": "re-attach"})
    assert "had not finished a step" in attendance.missing()[0]
    attendance.feed({"event": "state", "learner": "0", "state": "training"})
    assert not attendance.missing()


def test_who_died_after_its_last_step_has_none_to_do():
    jobs = restarted()
    jobs.joins("0")
    jobs.attendance.feed({"event": "leave", "learner": "0"})
    assert not jobs.attendance.missing()


def test_a_stopped_job_is_not_started_again():
    jobs = Jobs("learner 0")
    jobs.ends("learner 0", KILLED)
    jobs.stop("learner 0")
    assert jobs.running_at(99.0) == []


class OneJob(Job):
    """Its processes end with these codes; None runs until it is ended, and then gives 130."""

    name = "job"

    def __init__(self, *codes, pause_s=0.0):
        self.codes, self.restarts, self.calls = list(codes), Restarts("auto", pause_s), []

    def start(self):
        self.calls.append("start")
        process = Stub(self.name, False)
        process.code = self.codes.pop(0)
        return process

    def end(self, process):
        self.calls.append("end")
        process.code = 130 if process.code is None else process.code

    def judge(self, process, code, seconds):
        return self.restarts.after_seconds(code, seconds)


def test_one_job_is_supervised_to_its_end_and_each_process_is_cleared_away():
    job = OneJob(1, 0)
    assert Supervisor().supervise(job).what == DONE
    assert job.calls == ["start", "end"] * 2


def test_who_is_told_to_end_ends_its_process_and_judges_it():
    assert Supervisor().supervise(OneJob(None), lambda: True).code == 130


def test_who_is_told_to_end_during_the_pause_starts_nothing_more():
    job = OneJob(1, 0, pause_s=3600.0)
    assert Supervisor().supervise(job, lambda: "end" in job.calls).what == RESTART
    assert job.calls == ["start", "end"]


def test_a_second_ctrl_c_does_not_leave_the_process_behind():
    job = OneJob(None)
    with pytest.raises(KeyboardInterrupt):
        Supervisor().supervise(job, Mock(side_effect=KeyboardInterrupt))
    assert job.calls == ["start", "end"]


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
