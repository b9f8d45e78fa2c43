"""What a supervisor knows of a process, and child processes that leave nothing behind.

Each child has a session of its own, so Ctrl-C reaches only the launcher, which then ends the
children in order. If the launcher itself is killed, the kernel sends each child SIGTERM (Linux).
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from dd_lightning.supervision.forks import Fork, ForkServer, end_with_parent
from dd_lightning.supervision.logs import end_of, failure_reason
from dd_lightning.supervision.patience import bytes_moved, family

LOG_TAIL_LINES = 15
THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
# Left by torchrun, Slurm or an outer Trainer: a learner that sees them takes itself for a rank of
# that job and hangs. Variables of ours, but for the folder of data, are of an outer run, and would
# send it to another syncer.
SCRUBBED = (
    "LOCAL_RANK",
    "RANK",
    "WORLD_SIZE",
    "LOCAL_WORLD_SIZE",
    "NODE_RANK",
    "GROUP_RANK",
    "MASTER_ADDR",
    "MASTER_PORT",
    "HYDRA_FULL_ERROR",
    "PL_GLOBAL_SEED",
)
OURS = "DD_"  # most of these name the run that the launcher itself may be a part of
HANDED_ON = (
    "DD_DATA",
    "DD_MAX_PREPARED_BYTES",
    "DD_PACE",
    "DD_CHECK_MERGES",
    "DD_MAY_DIFFER",
    "DD_CORES",
)


def scrubbed_environment(threads: int, extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return this process's environment for a child, without the variables of an outer job."""
    environment = {
        key: value
        for key, value in os.environ.items()
        if key not in SCRUBBED and (not key.startswith(OURS) or key in HANDED_ON)
    }
    environment.update(dict.fromkeys(THREAD_VARIABLES, str(threads)))
    environment["PYTHONUNBUFFERED"] = "1"  # a log's last lines must be there after a crash
    # while the syncer is away torch would print a stack trace at every attempt to reach it
    environment.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    environment.update(extra or {})
    return environment


def leave_at_once(code: int) -> NoReturn:
    """End this process now. With torch loaded, Python's own way out would take seconds."""
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def pause(pid: int, seconds: float) -> subprocess.Popen[bytes]:
    """Send SIGSTOP to `pid`, and SIGCONT after `seconds`, by a small process that is returned.

    That process is started first and has a session of its own, because `pid` may be this process,
    and must go on even if the launcher is killed meanwhile.
    """
    command = ["/bin/sh", "-c", f"sleep {seconds:.3f}; kill -CONT {pid}"]
    waker = subprocess.Popen(
        command, start_new_session=True, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    os.kill(pid, signal.SIGSTOP)
    return waker


class Process:
    """One start of a job, wherever it runs: a child, a Slurm step, Ray tasks, a simulated one.

    A subclass has to say when it has ended. The other defaults suit one that cannot be observed.
    """

    name: str  # for messages
    log: Path
    was_told = False  # to end; a script's own handler may not bear a second signal

    def exit_code(self) -> int | None:
        """Return None while it runs. A negative code is the signal that has ended it."""
        raise NotImplementedError

    def has_ended(self) -> bool:
        return self.exit_code() is not None

    def terminate(self) -> None:
        """Tell it to save and end. This has no effect once it has ended."""

    def kill(self) -> None:
        """End it at once, with all that it has started."""

    def pause(self, seconds: float) -> None:
        """Freeze it for so long, as an injected fault."""
        raise NotImplementedError

    def resume(self) -> None:
        """End a pause early."""

    def renice(self, more: int = 0) -> bool:
        """Set its nice value to this process's plus `more`. Return whether that is allowed."""
        return True

    def bytes_moved(self) -> tuple[int, int]:
        """Return how many bytes it has read and written, for a `Patience`."""
        return 0, 0

    def has_survivors(self) -> bool:
        """Return whether it, or anything that it has started, still runs."""
        return not self.has_ended()

    def said(self, key: str) -> Any:
        """Return the value of `key` in the first line of JSON that it has printed, or None."""
        return None

    def tail(self, lines: int = LOG_TAIL_LINES) -> str:
        """Return the last lines that it has logged."""
        return ""

    def reason(self) -> str:
        """Return why it has failed, in one line of its own, or else ""."""
        return ""

    def description(self) -> str:
        """Return how it has ended, for a message."""
        code = self.exit_code()
        if code is None:
            return f"{self.name} is still running"
        if code < 0:
            return f"{self.name} was ended by {signal.Signals(-code).name}"
        return f"{self.name} ended with exit code {code}"

    def ending(self) -> str:
        """Return its `description`, with its `reason` in brackets if it has one."""
        reason = self.reason()
        return f"{self.description()} ({reason})" if reason else self.description()


class ChildFailed(RuntimeError):
    """A process ended, or did not get ready. The message has its reason and the end of its log."""

    def __init__(self, process: Process, said: str = "") -> None:
        said = ": ".join(filter(None, (said or process.description(), process.reason())))
        super().__init__(f"{said}; end of {process.log}:\n{process.tail()}")


class Child(Process):
    """A process of this machine, which starts at once.

    Args:
        log: gets stdout and stderr, after what earlier processes have written there.
        keep_stdin: the child gets a pipe, for `tell` and `close_stdin`.
        forks: the server that forks it. Without a living one, it is a new process.
        ends_by: the signal that `terminate` sends.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log: Path,
        environment: Mapping[str, str],
        keep_stdin: bool = False,
        forks: ForkServer | None = None,
        ends_by: int = signal.SIGTERM,
    ) -> None:
        self.name = name
        self.log = log
        self.ends_by = ends_by
        self._waker: subprocess.Popen[bytes] | None = None  # ends the latest pause
        log.parent.mkdir(parents=True, exist_ok=True)
        parent = os.getpid()
        with open(log, "ab") as out:
            self._log_start = out.seek(0, os.SEEK_END)
            self._process: subprocess.Popen[bytes] | Fork
            if forks is not None and forks.is_running():
                self._process = forks.start(command, environment, out, keep_stdin)
            else:
                self._process = subprocess.Popen(
                    command,
                    stdin=subprocess.PIPE if keep_stdin else subprocess.DEVNULL,
                    stdout=out,
                    stderr=subprocess.STDOUT,
                    env=dict(environment),
                    start_new_session=True,
                    preexec_fn=lambda: end_with_parent(parent),
                )
        self.pid = self._process.pid

    def exit_code(self) -> int | None:
        return self._process.poll()

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Return the exit code, or None if it still runs after `timeout_s`."""
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def tell(self, line: str) -> bool:
        """Write a line to its stdin. Return False if it has ended."""
        assert self._process.stdin is not None  # it keeps its stdin
        try:
            self._process.stdin.write(line.encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            return False
        return True

    def close_stdin(self) -> None:
        if self._process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.close()

    def terminate(self) -> None:
        self.was_told = True
        self._process.send_signal(self.ends_by)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        self.close_stdin()

    def pause(self, seconds: float) -> None:
        self._waker = pause(self.pid, seconds)

    def resume(self) -> None:
        if self._waker is not None:
            self._waker.kill()
            self._waker.wait()
            self._process.send_signal(signal.SIGCONT)

    def renice(self, more: int = 0) -> bool:
        own = os.getpriority(os.PRIO_PROCESS, 0)
        try:
            os.setpriority(os.PRIO_PGRP, self.pid, own + more)  # so every thread gets it
        except PermissionError:  # only root may lower a value
            return False
        except ProcessLookupError:
            pass  # it has ended, so nothing is left to be slow
        return True

    def bytes_moved(self) -> tuple[int, int]:
        counts = [bytes_moved(pid) for pid in family(self.pid)]
        return sum(read for read, _ in counts), sum(written for _, written in counts)

    def has_survivors(self) -> bool:
        return bool(family(self.pid))

    def said(self, key: str) -> Any:
        with open(self.log, "rb") as file:
            file.seek(self._log_start)
            for line in file:
                is_whole_object = line.startswith(b'{"') and line.endswith(b"\n")
                if is_whole_object and key in (found := json.loads(line)):
                    return found[key]
        return None

    def tail(self, lines: int = LOG_TAIL_LINES) -> str:
        return "\n".join(end_of(self.log, self._log_start).splitlines()[-lines:])

    def reason(self) -> str:
        has_failed_by_itself = (self.exit_code() or 0) > 0
        return failure_reason(self.log, self._log_start) if has_failed_by_itself else ""
