"""Runs one `dd-lightning launch` after another in one process, like the jobs of a sweep.

A new launcher and its fork server each import torch and Lightning, which costs more than a tiny
run. Tests of the command's own start and end, such as `test_launch_smoke.py`, start a new one.
"""

import os
import sys
from functools import cache

from tests.forked import FORKS


def launch(arguments, log, environment, timeout_s):
    """Return the exit code of the launch, whose output goes into the file `log`."""
    process, pipe = _launcher()
    try:
        pipe.send((arguments, log, environment, os.getcwd()))
        assert pipe.poll(timeout_s), f"the launch has not ended within {timeout_s} s"
        return pipe.recv()
    except BaseException as error:
        process.kill()  # the run's processes end with it
        _launcher.cache_clear()
        error.add_note(log.read_text() if log.exists() else "The launch has not begun.")
        raise


@cache
def _launcher():
    ours, theirs = FORKS.Pipe()
    with theirs:
        process = FORKS.Process(target=_serve, args=(theirs,), daemon=True)
        process.start()
    return process, ours


def _serve(pipe):
    from dd_lightning import cli
    from dd_lightning.launch.commands import launch as command

    close_fork_server = command.close_fork_server
    command.close_fork_server = lambda: None
    while True:
        arguments, log, environment, folder = pipe.recv()
        if environment.get("PYTHONPATH") != os.environ.get("PYTHONPATH"):
            close_fork_server()  # it searches the folders of the launch that has started it
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(folder)
        # A new interpreter would search these folders for a user's task.
        sys.path += {*environment.get("PYTHONPATH", "").split(os.pathsep)} - {"", *sys.path}
        with log.open("w") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        try:
            code = cli.main(["launch", *arguments])
        except SystemExit as end:
            code = end.code
        sys.stdout.flush()
        sys.stderr.flush()
        pipe.send(code)
