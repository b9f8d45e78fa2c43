"""Runs `dd-lightning` commands in forks that note what they read, and die at a chosen write.

Python reports its file operations as audit events. A fork of one server starts at once, since that
server imports whatever an earlier command has needed.
"""

import contextlib
import importlib
import json
import os
import signal
import sys
import tempfile
import traceback
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.forked import FORKS

CHANGES = {"os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.link", "os.truncate"}
WRITING = os.O_WRONLY | os.O_RDWR
TIMEOUT_S = 200


@dataclass
class Ended:
    code: int  # negative after a kill
    out: str
    err: str
    read: set[Path]


def run(words, folder, kill_at=0):
    """Run a command in `folder`, and kill it at that write below the folder, counted from 1.

    A launch stops where it would start processes. A resume then prints what it goes on from.
    """
    pipe = _server()
    with tempfile.TemporaryDirectory() as name:
        notes = Path(name)
        pipe.send((words, folder.resolve(), kill_at, notes, dict(os.environ)))
        assert pipe.poll(TIMEOUT_S), f"{words} has not ended"
        code = pipe.recv()
        out, err, read = ((notes / one).read_text() for one in ("out", "err", "read"))
    return Ended(code, out, err, set(map(Path, read.splitlines())))


@cache
def _server():
    ours, theirs = FORKS.Pipe()
    with theirs:
        FORKS.Process(target=_serve, args=(theirs,), daemon=True).start()
    return ours


def _serve(pipe):
    while True:
        *job, notes, environment = pipe.recv()
        os.environ.clear()
        os.environ.update(environment)
        if not (pid := os.fork()):
            os._exit(_command(*job, notes))
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if (notes / "modules").exists():
            for module in (notes / "modules").read_text().split():
                with contextlib.suppress(Exception):  # not every entry can be imported by its name
                    importlib.import_module(module)
        pipe.send(code)


def _command(words, folder, kill_at, notes):
    os.chdir(folder)
    for descriptor, name in enumerate(("out", "err"), start=1):
        os.dup2(os.open(notes / name, os.O_WRONLY | os.O_CREAT), descriptor)
    read = os.open(notes / "read", os.O_WRONLY | os.O_CREAT)
    before = set(sys.modules)
    try:
        from dd_lightning import cli

        if words[0] == "launch":
            from dd_lightning.launch.commands import launch

            launch._execute = _open_only
        sys.addaudithook(_watcher(folder, kill_at, read))
        code = cli.main(words)
    except SystemExit as end:
        code = end.code or 0
    except BaseException:
        traceback.print_exc()
        code = 1
    sys.stdout.flush()
    sys.stderr.flush()
    (notes / "modules").write_text("\n".join(name for name in sys.modules if name not in before))
    return code


def _watcher(folder, kill_at, read):
    writes = 0

    def watch(event, arguments):
        nonlocal writes
        if event != "open" and event not in CHANGES:
            return
        if not isinstance(arguments[0], str | os.PathLike):
            return
        path = Path(os.path.abspath(arguments[0]))
        if not path.is_relative_to(folder) or (event == "os.mkdir" and path.is_dir()):
            return
        if event == "open" and not arguments[2] & os.O_WRONLY:
            os.write(read, bytes(path) + b"\n")
        if event == "open" and not arguments[2] & WRITING:
            return
        writes += 1
        if writes == kill_at:
            if event == "open":  # the worst moment is when the file has just been opened
                with contextlib.suppress(OSError):
                    os.open(path, arguments[2], 0o600)
            os.kill(os.getpid(), signal.SIGKILL)

    return watch


def _open_only(settings, folder):
    """Open the run as its processes would, and end without training."""
    from dd_lightning.experiment.running.configs import write_configs
    from dd_lightning.launch.jobs.syncers import syncer_arguments
    from dd_lightning.learner.checkpoints import newest_whole
    from dd_lightning.syncer.run import SyncerRun
    from dd_lightning.syncer.settings import parse
    from dd_lightning.theta import load_parameters, parameters_sha256

    if settings.resume is None:
        write_configs(settings, folder)
        raise SystemExit(0)
    with contextlib.ExitStack() as close:
        words = syncer_arguments(settings, folder, 0, True, "tcp://127.0.0.1:0")
        syncer = SyncerRun(parse(words), close)
        weights = load_parameters(folder / "syncer" / syncer.resumed()["checkpoint"])
    found = {
        "weights": parameters_sha256(weights),
        "syncer": syncer.config.to_dict(),
        "launcher": settings.values,
    }
    for checkpoints in folder.glob("learners/*/checkpoints"):
        if (file := newest_whole(checkpoints)) is not None:
            found["learner"] = _digest(file)
    print(json.dumps(found))
    raise SystemExit(0)


def _digest(file):
    import torch

    from dd_lightning.theta import parameters_sha256

    return parameters_sha256(torch.load(file, weights_only=False)["state_dict"])
