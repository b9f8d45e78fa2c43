"""`python -m MODULE ARGUMENTS` as a process that starts at once: the fork of a server.

A new interpreter spends 12 s of processor time on importing torch and Lightning. The server imports
them once for all tests of a pytest process; its forks are ordinary processes from then on.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import runpy
import signal
import subprocess
import sys
import warnings
from collections.abc import Mapping
from multiprocessing.reduction import DupFd
from typing import IO, Any

import numpy as np

FORKS = multiprocessing.get_context("forkserver")
# Lightning's ModelCheckpoint imports s3fs where it is installed, which takes a second or two
FORKS.set_forkserver_preload(["pytest", "s3fs", "tests.crash_roles"])


class Forked:
    """As `subprocess.Popen([sys.executable, "-m", module, *arguments], text=True)`.

    Args:
        stdout: a file, or `subprocess.PIPE`.
        stderr: a file.
        env: the whole environment; this process's unless given.
    """

    def __init__(
        self,
        module: str,
        *arguments: str,
        stdout: IO[Any] | int,
        stderr: IO[Any],
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.stdout: IO[str] | None = None
        output = None if isinstance(stdout, int) else stdout.fileno()
        if output is None:
            read, output = os.pipe()
            self.stdout = os.fdopen(read)
        descriptors = [_Descriptor(output), _Descriptor(stderr.fileno())]
        given = (module, arguments, dict(os.environ if env is None else env), descriptors)
        self._process = FORKS.Process(target=_run, args=given, daemon=True)
        self._process.start()
        if self.stdout is not None:
            os.close(output)
        self.pid: int = self._process.pid  # type: ignore[assignment]

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    poll = returncode.fget

    def wait(self, timeout: float | None = None) -> int:
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout or 0.0)
        return self.returncode

    def communicate(self, timeout: float | None = None) -> tuple[str, None]:
        """What is left of the output, which is little: it has to fit into the pipe."""
        self.wait(timeout)
        assert self.stdout is not None
        with self.stdout:
            return self.stdout.read(), None

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class _Descriptor:
    """A file descriptor that is handed to the fork with its arguments."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __reduce__(self) -> tuple[Any, ...]:
        return _received, (DupFd(self.number),)


def _received(duplicate: Any) -> int:
    return duplicate.detach()


def _run(module: str, arguments: tuple[str, ...], environment: dict[str, str], files: list[int]):
    import torch

    os.environ.clear()
    os.environ.update(environment)
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS", "1")))
    random.seed()  # as in a process of its own; forks would all draw the same numbers
    np.random.seed()
    for descriptor, file in enumerate(files, start=1):
        os.dup2(file, descriptor)
        os.close(file)
    sys.argv = [module, *arguments]
    # some module of the same name is imported already, which is what this server is for
    warnings.filterwarnings("ignore", category=RuntimeWarning, module="runpy")
    runpy.run_module(module, run_name="__main__", alter_sys=True)
