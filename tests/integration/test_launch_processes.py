"""Children: scrubbed environment, log files, paused, and killed with what they started."""

from __future__ import annotations

import os
import sys
import time

import psutil
import pytest

from dd_lightning.supervision.ending import end_all
from dd_lightning.supervision.processes import SCRUBBED, Child, scrubbed_environment

pytestmark = [pytest.mark.integration, pytest.mark.patient]
TIMEOUT_S = 60.0
IGNORE_TERM = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
WAIT = "print('ready', flush=True); import time; time.sleep(600)"


@pytest.fixture
def start(tmp_path):
    children = []

    def start_one(code, name="child", **options):
        log = tmp_path / f"{name}.log"
        command = [sys.executable, "-c", code]
        children.append(Child(name, command, log, scrubbed_environment(1), **options))
        return children[-1]

    yield start_one
    for child in children:
        child.kill()


def until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.01)


def test_environment_is_scrubbed_and_threads_are_limited(monkeypatch):
    of_outer_run = {"DD_SYNCER", "DD_LEARNER", "DD_VIA", "DD_KEY", "DD_RANKS", "DD_RUN"}
    for name in (*SCRUBBED, *of_outer_run, "DD_DATA"):
        monkeypatch.setenv(name, "7")
    found = scrubbed_environment(2, {"DD_LEARNER": "0"})
    assert not (of_outer_run.union(SCRUBBED) - {"DD_LEARNER"}) & found.keys()
    assert found["DD_DATA"] == "7"
    assert found["DD_LEARNER"] == "0" and found["OMP_NUM_THREADS"] == "2"
    assert found["PATH"] == os.environ["PATH"]


def test_exit_code_log_and_description(start):
    child = start("import sys; print('the reason'); sys.exit(3)")
    assert child.wait(TIMEOUT_S) == 3
    assert child.tail() == "the reason"
    assert child.description() == "child ended with exit code 3"


def test_the_tail_is_the_last_lines(start):
    child = start("[print(i) for i in range(100)]")
    assert child.wait(TIMEOUT_S) == 0
    assert child.tail(lines=2) == "98\n99"


def test_who_ignores_sigterm_is_killed_and_named(start):
    child = start(IGNORE_TERM + WAIT)
    until(lambda: "ready" in child.tail())
    assert end_all([child], 0.2) == ["child"]
    assert child.exit_code() == -9


def test_grandchildren_end_too(start):
    spawn = f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {WAIT!r}]); "
    child = start(spawn + WAIT)
    until(lambda: child.tail().count("ready") == 2)
    (grandchild,) = psutil.Process(child.pid).children()
    end_all([child], TIMEOUT_S)
    until(lambda: not grandchild.is_running() or grandchild.status() == psutil.STATUS_ZOMBIE)


@pytest.mark.skipif(sys.platform != "linux", reason="PR_SET_PDEATHSIG is Linux's")
def test_children_end_when_the_launcher_is_killed(start, tmp_path):
    launcher = start(
        "from pathlib import Path; import sys\n"
        "from dd_lightning.supervision.processes import Child\n"
        f"log = Path({str(tmp_path / 'x.log')!r})\n"
        f"c = Child('x', [sys.executable, '-c', {WAIT!r}], log, {{}})\n"
        f"print('pid', c.pid, flush=True)\n{WAIT}",
        "launcher",
    )
    until(lambda: "ready" in launcher.tail())
    child = psutil.Process(int(launcher.tail().split()[1]))
    psutil.Process(launcher.pid).kill()
    until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)


def test_closing_stdin_is_seen(start):
    child = start("import sys; sys.stdin.read(); print('end')", keep_stdin=True)
    child.close_stdin()
    assert child.wait(TIMEOUT_S) == 0 and child.tail() == "end"


def test_a_nice_child_gets_the_launcher_s_priority_back_with_every_thread(start):
    code = "import threading, time; threading.Thread(target=time.sleep, args=(600,)).start(); "
    child = start(code + WAIT)
    until(lambda: "ready" in child.tail())
    threads = [int(name) for name in os.listdir(f"/proc/{child.pid}/task")]
    own = os.getpriority(os.PRIO_PROCESS, 0)
    assert child.renice(7)

    def priorities():
        return {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads}

    assert len(threads) == 2 and priorities() == {own + 7}
    if child.renice(0):  # root, or a user whom RLIMIT_NICE lets
        assert priorities() == {own}
    else:
        assert os.geteuid() != 0 and priorities() == {own + 7}


def test_what_a_child_said_is_not_what_an_earlier_one_said(start):
    first = start("print('{\"ready\": 1}')")
    assert first.wait(TIMEOUT_S) == 0 and first.said("ready") == 1
    second = start("print('{\"other\": 2}')")
    assert second.wait(TIMEOUT_S) == 0
    assert second.said("ready") is None and second.said("other") == 2


def test_a_paused_child_can_be_let_go_on_early(start):
    child = start(WAIT)
    child.pause(600.0)
    until(lambda: psutil.Process(child.pid).status() == psutil.STATUS_STOPPED)
    child.resume()
    until(lambda: "ready" in child.tail())
    child.kill()
    child.resume()  # it has gone, which is no error
