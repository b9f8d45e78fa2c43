"""Forks of a server that has imported what they need are as good as new Python processes."""

from __future__ import annotations

import os
import signal
import sys
import time

import psutil
import pytest

from dd_lightning.supervision.forks import PYTHON, ForkServer
from dd_lightning.supervision.processes import Child, scrubbed_environment

pytestmark = [pytest.mark.integration, pytest.mark.patient]
TIMEOUT_S = 60.0
WAIT = "import time; print('ready', flush=True); time.sleep(600)"


@pytest.fixture(scope="module")
def server():
    """Has imported numpy, which has random numbers of its own."""
    server = ForkServer(["numpy", "no.such.module"], scrubbed_environment(1))
    assert server.is_ready(TIMEOUT_S)
    yield server
    server.close()
    assert not server.is_running()


@pytest.fixture
def start(server, tmp_path):
    children = []

    def start_one(code, *arguments, **options):
        number = len(children)
        script = tmp_path / f"{number}.py"
        script.write_text(code)
        environment = scrubbed_environment(1, {"OF_FORK": str(number)})
        command, log = [*PYTHON, str(script), *arguments], tmp_path / f"{number}.log"
        children.append(Child("fork", command, log, environment, forks=server, **options))
        return children[-1]

    yield start_one
    for child in children:
        child.kill()


def until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.01)


def test_a_script_runs_as_python_runs_it(start, tmp_path):
    code = (
        "import os, sys; "
        "print(__name__, sys.argv, sys.path[0], os.environ['OF_FORK'], os.getsid(0))"
    )
    child = start(code, "--a", "b c")
    assert child.wait(TIMEOUT_S) == 0
    expected = f"__main__ {[str(tmp_path / '0.py'), '--a', 'b c']} {tmp_path} 0 {child.pid}"
    assert child.tail() == expected


def test_what_is_imported_is_not_imported_again(start):
    assert start("import sys; sys.exit('numpy' in sys.modules)").wait(TIMEOUT_S) == 1


@pytest.mark.parametrize(
    ("code", "exit_code", "said"),
    [
        ("import sys; sys.exit(3)", 3, ""),
        ("import sys; sys.exit('the reason')", 1, "the reason"),
        ("import atexit; atexit.register(print, 'the end')", 0, "the end"),
        ("import os; os.kill(os.getpid(), 9)", -9, ""),
    ],
)
def test_how_it_ends_is_known(start, code, exit_code, said):
    child = start(code)
    assert child.wait(TIMEOUT_S) == exit_code and child.tail() == said


def test_a_traceback_begins_at_the_script(start, tmp_path):
    child = start("def f():\n    raise KeyError('x')\nf()")
    assert child.wait(TIMEOUT_S) == 1
    lines = child.tail().splitlines()
    assert lines[1] == f'  File "{tmp_path / "0.py"}", line 3, in <module>'
    assert lines[-1] == "KeyError: 'x'"


def test_forks_do_not_draw_the_same_numbers(start):
    code = "import random, numpy; print(random.random(), numpy.random.rand())"
    first, second = start(code), start(code)
    assert first.wait(TIMEOUT_S) == second.wait(TIMEOUT_S) == 0
    assert not set(first.tail().split()) & set(second.tail().split())


def test_ps_shows_its_own_command(start, tmp_path):
    child = start(WAIT, "--learner", "0")
    until(lambda: "ready" in child.tail())
    shown = psutil.Process(child.pid).cmdline()
    assert shown == [*PYTHON, str(tmp_path / "0.py"), "--learner", "0"]


def test_its_stdin_can_be_kept_open(start):
    child = start("import sys; print(sys.stdin.read(), 'end')", keep_stdin=True)
    assert child.tell("a line") and child.wait(0.1) is None
    child.close_stdin()
    assert child.wait(TIMEOUT_S) == 0 and child.tail() == "a line\n end"


def test_forks_end_when_the_launcher_is_killed(tmp_path):
    code = f"""
import sys
from pathlib import Path
from dd_lightning.supervision.processes import Child
from dd_lightning.supervision.forks import PYTHON, ForkServer
server = ForkServer([], {{}})
assert server.is_ready({TIMEOUT_S})
Path("wait.py").write_text({WAIT!r})
print("pid", Child("x", [*PYTHON, "wait.py"], Path("x.log"), {{}}, forks=server).pid, flush=True)
{WAIT}"""
    log = tmp_path / "launcher.log"
    folder = os.getcwd()
    os.chdir(tmp_path)
    try:
        launcher = Child("launcher", [sys.executable, "-c", code], log, scrubbed_environment(1))
    finally:
        os.chdir(folder)
    until(lambda: "ready" in launcher.tail())
    fork = psutil.Process(int(launcher.tail().split()[1]))
    os.kill(launcher.pid, signal.SIGKILL)
    until(lambda: not fork.is_running() or fork.status() == psutil.STATUS_ZOMBIE)
    launcher.kill()


def test_a_process_still_starts_once_the_server_has_died(tmp_path):
    server = ForkServer([], scrubbed_environment(1))
    server.close()
    command = [*PYTHON, "-c", "raise SystemExit(7)"]
    child = Child("late", command, tmp_path / "log", scrubbed_environment(1), forks=server)
    until(child.has_ended)
    assert child.exit_code() == 7
