"""Runs functions of the tests on GPUs: emulated ones, or with TEST_GPUS=real the machine's.

Each call gets fresh processes, one for each rank. They are forks of a server that has imported
torch and Lightning and has not started CUDA, so they cost no import and share no device state.
"""

import contextlib
import ctypes
import functools
import importlib
import inspect
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from pathlib import Path

import pytest
import torch

from dd_lightning.transport.addresses import free_pair
from tests.gpu import emulator

IS_REAL = os.environ.get("TEST_GPUS") == "real"
ROOT = Path(__file__).parents[2]
LONGEST_S = 600  # of one call; pytest's own timeout usually comes first
GRACE_S = 5  # for the other ranks, once one has failed
PRELOADED = ("tests.gpu.learners", "torch._dynamo", "torch.distributed.tensor.parallel")

# --------------------------------------------------------------------- in pytest's process


class Gpus:
    """The fixture `gpus`."""

    def __init__(self, folder):
        self._folder, self._server = folder, None
        self.count = torch.cuda.device_count() if IS_REAL else emulator.DEVICES
        if not self.count:
            pytest.skip("TEST_GPUS=real needs a CUDA device, and torch finds none here")
        if not IS_REAL and emulator.why_not():
            pytest.skip(emulator.why_not())
        self._library = None if IS_REAL else emulator.build(folder)

    def environment(self, log=None):
        """For a command that is to see the GPUs; `log` as of `emulator.environment`."""
        return dict(os.environ) | ({} if IS_REAL else emulator.environment(self._library, log))

    def need(self, count):
        if count > self.count:
            pytest.skip(f"needs {count} GPUs, and this machine has {self.count}")

    def run(self, function, *args, **options):
        """What `function(*args, **options)` returns in a process of its own."""
        return self.run_ranks(1, function, *args, **options)[0]

    def run_ranks(self, ranks, function, *args, **options):
        """What it returns on each rank. Function, arguments and results must be picklable."""
        self.need(ranks)
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        (folder / "call").write_bytes(pickle.dumps((function, args, options)))
        try:
            codes = self._ask(f"{ranks} {folder}")
        except BaseException:  # as pytest's timeout: the next test gets another server
            self.close()
            raise
        if set(codes.split()) != {"0"}:
            logs = [f"--- {log.name}\n{log.read_text()}" for log in sorted(folder.glob("rank-*"))]
            pytest.fail("\n".join([f"exit codes {codes}", *logs]), pytrace=False)
        return [pickle.loads((folder / f"result-{rank}").read_bytes()) for rank in range(ranks)]

    def _ask(self, line):
        if self._server is None:
            self._server = subprocess.Popen(
                [sys.executable, "-m", __name__],
                cwd=ROOT,
                env=self.environment() | {"OMP_NUM_THREADS": "1"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        print(line, file=self._server.stdin, flush=True)
        answer = self._server.stdout.readline()
        assert answer, "the server of the GPU tests has ended; its error is in the captured output"
        return answer

    def close(self):
        server, self._server = self._server, None
        if server is not None:
            with server, contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def on_gpu(test):
    """The whole test runs as `Gpus.run` runs a function. It can take parameters, no fixtures."""

    @functools.wraps(test)
    def in_pytest(gpus, **parameters):
        gpus.run(_run_test, test.__module__, test.__name__, parameters)

    names = ["gpus", *inspect.signature(test).parameters]
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    in_pytest.__signature__ = inspect.Signature([inspect.Parameter(name, kind) for name in names])
    return in_pytest


# --------------------------------------------------------------------- in the ranks


def _run_test(module, name, parameters):
    getattr(importlib.import_module(module), name).__wrapped__(**parameters)


def contexts():
    """The devices on which this process has a CUDA context."""
    return [d for d in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(d)]


def events_are_prompt():
    """From now on an emulated device is done whenever it is asked, as a real one mostly is."""
    if not IS_REAL:
        ctypes.CDLL("libcuda.so.1").emulated_slow_queries(0)


def waits():
    """How often this thread has waited for an emulated device."""
    return ctypes.CDLL("libcuda.so.1").emulated_waits()


@contextlib.contextmanager
def no_waits():
    """Raises if this thread waits for the device in the block. Of a real one, torch's debug mode
    tells; it sees the other threads too, and no wait for an event."""
    if IS_REAL:
        torch.cuda.set_sync_debug_mode("error")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")
        return
    before = waits()
    yield
    assert waits() == before, "this thread has waited for the device"


# --------------------------------------------------------------------- the server


def serve():
    for name in PRELOADED:
        importlib.import_module(name)
    for line in sys.stdin:
        ranks, folder = line.rstrip("\n").split(" ", 1)
        port = free_pair("127.0.0.1")
        running = {start_rank(rank, int(ranks), port, Path(folder)) for rank in range(int(ranks))}
        codes = []
        while running:
            process, status = os.wait()
            running.remove(process)
            codes.append(os.waitstatus_to_exitcode(status))
            for other in running if status else ():
                os.kill(other, signal.SIGUSR1)
        print(*codes, flush=True)


def start_rank(rank, ranks, port, folder):
    if process := os.fork():
        return process
    try:
        signal.alarm(LONGEST_S)
        signal.signal(signal.SIGUSR1, lambda *_: signal.alarm(GRACE_S))
        os.chdir(folder)
        log = os.open(f"rank-{rank}", os.O_WRONLY | os.O_CREAT)
        os.dup2(log, 1)
        os.dup2(log, 2)
        if ranks > 1:
            os.environ.update(LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
        warnings.simplefilter("ignore")
        function, args, options = pickle.loads((folder / "call").read_bytes())
        (folder / f"result-{rank}").write_bytes(pickle.dumps(function(*args, **options)))
        os._exit(0)
    except BaseException:
        traceback.print_exc()
        sys.stdout.flush()
        os._exit(1)


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    serve()
