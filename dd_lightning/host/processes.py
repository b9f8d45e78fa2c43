"""Child processes that leave nothing behind, and the signals that end a launcher as a flag.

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

from dd_lightning.host.forks import Fork, ForkServer, end_with_parent
from dd_lightning.host.logs import failure_reason
from dd_lightning.host.patience import bytes_moved, family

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
    """The launcher's environment for a child: without what is another job's, with limits on
    threads."""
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
    """End this process, which has written all; with torch loaded, Python's own way out would take
    seconds."""
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


class Child:
    """A started process.

    Args:
        name: for messages.
        log: gets stdout and stderr.
        keep_stdin: the child gets a pipe, for `tell` and `close_stdin`.
        forks: starts it; None: as a new process.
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
        self.name, self.ends_by = name, ends_by
        self.log = log
        self.was_told = False  # to end; a script's own handler may not bear a second signal
        log.parent.mkdir(parents=True, exist_ok=True)
        parent = os.getpid()
        with open(log, "ab") as out:
            self._log_start = out.seek(0, os.SEEK_END)  # after what an earlier process wrote
            self._process: subprocess.Popen[bytes] | Fork
            if forks is not None:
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
        """None while it runs; negative: the signal that ended it."""
        return self._process.poll()

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Exit code, or None where it still runs after `timeout_s`."""
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def bytes_moved(self) -> tuple[int, int]:
        """Return how many bytes it and its own children have read and written, for a `Patience`."""
        counts = [bytes_moved(pid) for pid in family(self.pid)]
        return sum(read for read, _ in counts), sum(written for _, written in counts)

    def tell(self, line: str) -> bool:
        """Write a line to its stdin; False: it has ended."""
        assert self._process.stdin is not None  # it keeps its stdin
        try:
            self._process.stdin.write(line.encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            return False
        return True

    def close_stdin(self) -> None:
        """Nothing more will be told."""
        if self._process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.close()

    def terminate(self) -> None:
        """Tell it to end; without effect on a process that has."""
        self.was_told = True
        self._process.send_signal(self.ends_by)

    def kill(self) -> None:
        """SIGKILL to the child and to all that it started in its session; then reap it."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()
        self.close_stdin()

    def renice(self, more: int = 0) -> bool:
        """Give it and all that it started the launcher's own priority value and so much more.

        Returns:
            Whether that is allowed: only root may lower a value.
        """
        own = os.getpriority(os.PRIO_PROCESS, 0)
        try:
            # every thread: its session has one group
            os.setpriority(os.PRIO_PGRP, self.pid, own + more)
        except PermissionError:
            return False
        except ProcessLookupError:
            pass  # it has ended: nothing is left to be slow
        return True

    def said(self, key: str) -> Any:
        """The value of `key` in the first JSON object with it that this process has printed; None
        where there is none yet."""
        with open(self.log, "rb") as file:
            file.seek(self._log_start)
            for line in file:
                if line.startswith(b'{"') and line.endswith(b"\n"):
                    found = json.loads(line)
                    if key in found:
                        return found[key]
        return None

    def tail(self, lines: int = LOG_TAIL_LINES) -> str:
        """The last lines that this process has logged."""
        with open(self.log, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(self._log_start, size - 16384))
            text = file.read().decode(errors="replace")
        return "\n".join(text.splitlines()[-lines:])

    def reason(self) -> str:
        """Why it has failed, in one line of its own; "" unless it has ended with an exit code."""
        return failure_reason(self.log, self._log_start) if (self.exit_code() or 0) > 0 else ""

    def description(self) -> str:
        """How it ended, for a message."""
        code = self.exit_code()
        if code is None:
            return f"{self.name} is still running"
        if code < 0:
            return f"{self.name} was ended by {signal.Signals(-code).name}"
        return f"{self.name} ended with exit code {code}"


class ChildFailed(RuntimeError):
    """A process ended, or did not get ready; the message has its reason and the end of its log."""

    def __init__(self, child: Child, said: str = "") -> None:
        said = ": ".join(filter(None, (said or child.description(), child.reason())))
        super().__init__(f"{said}; end of {child.log}:\n{child.tail()}")
