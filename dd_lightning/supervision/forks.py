"""Python processes that start at once: forks of a server that has imported torch and Lightning.

A new interpreter spends seconds on importing them, for every process of a run and at every restart.
The server imports them once. It has one thread and touches no device, it only forks; so a fork is
as good as a new process for our own modules. It is not for a user's script, which may set variables
that libraries read when they are imported.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import IO, Any, NoReturn

from dd_lightning.errors import SettingError

try:
    import setproctitle
except ImportError:  # of the extra `kit`; without it `ps` shows the server's command for all forks
    setproctitle = None  # type: ignore[assignment]

PR_SET_PDEATHSIG = 1
PYTHON = [sys.executable]  # how a command begins that a fork can run


def end_with_parent(parent: int) -> None:
    """In a new process: ask the kernel for SIGTERM when the parent ends (Linux only)."""
    if not sys.platform.startswith("linux"):
        return
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != parent:  # it ended before that
        os._exit(1)


# -------------------------------------------------------------------------------------------------
# In the launcher.


class ForkServer:
    """Starts `python ...` commands as forks. The server and all its forks end with this process.

    Args:
        preload: modules to import; one that cannot be imported is left to the forks.
        environment: of the server: libraries read some variables once, when they are loaded.
    """

    def __init__(self, preload: Sequence[str], environment: Mapping[str, str]) -> None:
        if sys.platform != "linux":  # macOS kills a fork that uses its system libraries
            raise SettingError(
                f"starting a run's processes needs Linux, and this system is {sys.platform}: use "
                "a Linux machine or container."
            )
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [*PYTHON, "-m", __name__, str(theirs.fileno()), *preload],
                env=dict(environment),
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,  # the forks say again what an import has to say
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._is_ready = False

    def is_ready(self, timeout_s: float) -> bool:
        """Whether all is imported; waits for that at most so long. Raises OSError where the server
        has ended."""
        if not self._is_ready and select.select([self._socket], [], [], timeout_s)[0]:
            if not self._socket.recv(1):
                code = self._process.wait()
                raise OSError(f"the server that forks the run's processes ended with code {code}")
            self._is_ready = True
        return self._is_ready

    def is_running(self) -> bool:
        """Whether it can still fork."""
        return self._process.poll() is None

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        output: IO[bytes],
        keep_stdin: bool = False,
    ) -> Fork:
        """Start a command in a session of its own; the server must be ready.

        Args:
            command: as for a shell, beginning with `PYTHON`.
            output: gets stdout and stderr.
            keep_stdin: the process gets a pipe, else nothing.
        """
        request = {
            "arguments": list(command[len(PYTHON) :]),
            "environment": dict(environment),
            "folder": os.getcwd(),
        }
        status, their_status = os.pipe()
        their_stdin, stdin = os.pipe()
        with tempfile.TemporaryFile() as file:  # of any length, other than a message
            file.write(json.dumps(request).encode())
            file.flush()
            files = [file.fileno(), their_stdin, output.fileno(), their_status]
            socket.send_fds(self._socket, [b"f"], files)
        os.close(their_stdin)
        os.close(their_status)
        if not keep_stdin:
            os.close(stdin)
        return Fork(os.fdopen(status, "rb", 0), os.fdopen(stdin, "wb", 0) if keep_stdin else None)

    def close(self) -> None:
        """End the server and all its forks."""
        if not self._is_ready:
            self._process.kill()  # it has no forks yet, and would import everything first
        self._socket.close()
        self._process.wait()


class Fork:
    """A started process, with what the launcher uses of `subprocess.Popen`."""

    def __init__(self, status: IO[bytes], stdin: IO[bytes] | None) -> None:
        self.stdin = stdin
        self.returncode: int | None = None  # negative: the signal that ended it
        self._status = status  # two lines: its pid, and at its end how it ended
        self.pid = self._read()

    def poll(self) -> int | None:
        """The exit code, None while it runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0.0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """The exit code. Raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            if not select.select([self._status], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0.0)
            self.returncode = self._read()
            self._status.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Without effect on a process that has ended."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def _read(self) -> int:
        line = self._status.readline()
        return int(line) if line else -signal.SIGKILL  # no word: the server was killed, and it too


# -------------------------------------------------------------------------------------------------
# In the server, and in its forks.


def main() -> None:
    """The server, until the launcher ends; and in each fork the command that it was made for."""
    control = socket.socket(fileno=int(sys.argv[1]))
    if setproctitle is not None:
        setproctitle.getproctitle()  # it looks for its place in memory while nothing has changed
    before = set(os.environ)
    gc.disable()  # collections take an eighth of these imports' time
    for name in sys.argv[2:]:
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    # as Lightning's PYTORCH_NVML_BASED_CUDA_CHECK: a fork does not import it again
    set_by_imports = {name: os.environ[name] for name in os.environ.keys() - before}
    gc.freeze()  # forks share the memory of what is imported, unless a collection writes to it
    gc.enable()
    server = os.getpid()
    request, files = _serve(control)
    request["environment"] = set_by_imports | request["environment"]
    _begin(request, files, server)
    sys.excepthook = print_from_script
    code = 1
    try:
        run_as_python(request["arguments"])
        code = 0
    except SystemExit as end:
        code = _exit_code(end)
    except BaseException as error:
        sys.last_exc = error  # as Python does
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        _leave(code)


def _serve(control: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork for each request. Returns in the forks only."""
    running: dict[int, int] = {}  # where to say how it ended, by pid

    def reap(*_: object) -> None:
        while running:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            with contextlib.suppress(BrokenPipeError), os.fdopen(running.pop(pid), "wb", 0) as to:
                to.write(b"%d\n" % os.waitstatus_to_exitcode(status))

    signal.signal(signal.SIGCHLD, reap)
    # a scheduler signals every process of a job: the forks decide themselves, and this one reports
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    hangup = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    control.send(b"r")
    while True:
        message, files, *_ = socket.recv_fds(control, 1, 4)
        if not message:
            os._exit(0)  # the launcher has ended; so will the forks, see `end_with_parent`
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])  # until its pid is known
        pid = os.fork()
        if not pid:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGHUP, hangup)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
            for other in (*running.values(), control.detach()):
                os.close(other)
            with os.fdopen(files[0], "rb") as file:
                file.seek(0)
                return json.load(file), files[1:]
        running[pid] = files.pop()
        for other in files:
            os.close(other)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])


def _begin(request: Mapping[str, Any], files: Sequence[int], server: int) -> None:
    """Become a process of its own, and say so."""
    os.setsid()
    end_with_parent(server)
    stdin, output, status = files
    for file, number in ((stdin, 0), (output, 1), (output, 2)):
        os.dup2(file, number)
    os.close(stdin)
    os.close(output)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    if setproctitle is not None:
        setproctitle.setproctitle(shlex.join([*PYTHON, *request["arguments"]]))
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed()  # else all forks draw the same; Python's own is seeded
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()  # those of GPUs are seeded at their first use
        sys.modules["torch"].set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "1")))
    with os.fdopen(status, "wb", 0) as to:
        to.write(b"%d\n" % os.getpid())


def run_as_python(arguments: Sequence[str]) -> None:
    """As `python ARGUMENTS`: a module after -m, or a script."""
    if arguments[0] == "-m":
        sys.argv = list(arguments[1:])
        # it may be among the modules that the server has imported
        warnings.filterwarnings("ignore", category=RuntimeWarning, module="runpy")
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(arguments)
        sys.path[0] = os.path.dirname(os.path.abspath(arguments[0]))
        runpy.run_path(arguments[0], run_name="__main__")


def _exit_code(end: SystemExit) -> int:
    if end.code is None or isinstance(end.code, int):
        return end.code or 0
    print(end.code, file=sys.stderr)
    return 1


def _leave(code: int) -> NoReturn:
    """As Python ends a process, but without taking every imported module apart, for seconds."""
    threading._shutdown()  # type: ignore[attr-defined]  # as in the forks of multiprocessing
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code & 0xFF)


def print_from_script(
    kind: type[BaseException],
    error: BaseException,
    trace: TracebackType | None,
    callers: Sequence[str] = (),
) -> None:
    """What a user's script raised is shown from the script on."""
    ours = (*callers, __file__, runpy.__file__, "<frozen runpy>")
    while trace is not None and trace.tb_frame.f_code.co_filename in ours:
        trace = trace.tb_next
    sys.__excepthook__(kind, error.with_traceback(trace), trace)


if __name__ == "__main__":
    main()
