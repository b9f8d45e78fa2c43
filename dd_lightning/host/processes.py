"""Child processes that leave nothing behind, and the signals that end a launcher as a flag.

Each child has a session of its own, so Ctrl-C reaches only the launcher, which then ends the
children in order. If the launcher itself is killed, the kernel sends each child SIGTERM (Linux).
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn, Self, TextIO

from dd_lightning.commands.doctor import THREAD_VARIABLES
from dd_lightning.launch.jobs.forks import Fork, ForkServer, end_with_parent
from dd_lightning.launch.jobs.logs import failure_reason
from dd_lightning.launch.jobs.patience import WRITTEN_BYTES, Patience, bytes_moved, family

POLL_S = 0.02
LOOK_S = 0.2  # between two looks at the progress of processes that are ending
LEAVE_S = 600.0  # that a learner's last checkpoint may go without progress
MOST_LEAVE_S = 3600  # that it may take where nobody can see its progress
ORPHANS_S = 2.0  # the same for what an ended process has left running
SAID_AFTER_S = 4.0  # that a launcher waits for a learner's checkpoint
AT_SECOND_CTRL_C = "at the second Ctrl-C"
AT_ONCE_S = 0.3  # between signals that are one
LOG_TAIL_LINES = 15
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


def end_all(
    stages: Iterable[Sequence[Child]],
    stage_s: float,
    timeout_s: float,
    saving: Child | Sequence[Child] | None = None,
    save_s: float = 0.0,
) -> list[str]:
    """End children stage by stage; return the names of those that had to be killed.

    Each stage gets SIGTERM. The next one follows when it has ended, or after `stage_s`. Whoever is
    left `timeout_s` after the call is killed, but those in `saving` only once they have made no
    progress for `save_s`.
    """
    deadline = time.monotonic() + timeout_s
    stages = [list(stage) for stage in stages]
    children = [child for stage in stages for child in stage]
    try:
        for stage in stages:
            for child in stage:
                child.terminate()
            _wait_all(stage, min(deadline, time.monotonic() + stage_s))
        _wait_all(children, deadline)
        if saving is not None:
            wait_while_busy([saving] if isinstance(saving, Child) else saving, save_s)
    finally:  # also where a second Ctrl-C cuts the waiting short
        killed = [child.name for child in children if child.exit_code() is None]
        for child in children:
            child.kill()  # also those that have ended, for what they may have started
    return killed


def end_learners(
    learners: Sequence[Child], say: Callable[[str], None], timeout_s: float = LEAVE_S
) -> None:
    """Tell these learners to end, and wait for as long as they are saving, as every launcher does.

    A learner is killed only after `timeout_s` without progress, or at a second Ctrl-C, and `say` is
    told of that.
    """
    why = f"after {timeout_s:g} s without progress"
    try:
        for learner in learners:
            if not learner.was_told:
                learner.terminate()
        _await_learners(learners, say, timeout_s)
    except KeyboardInterrupt:
        why = AT_SECOND_CTRL_C
        raise
    finally:
        kill_learners(learners, say, why)


def kill_learners(learners: Sequence[Child], say: Callable[[str], None], why: str) -> None:
    """Kill these learners and all that they have started, and name those that were running."""
    killed = [learner for learner in learners if learner.exit_code() is None]
    for learner in learners:
        learner.kill()
    for learner in killed:
        say(f"{learner.name} was killed {why}, so it may not have saved its last steps")


def _await_learners(
    learners: Sequence[Child], say: Callable[[str], None], timeout_s: float
) -> None:
    def moved() -> list[tuple[int, int]]:
        return [learner.bytes_moved() for learner in learners]

    patience = Patience(timeout_s, moved, least_written=WRITTEN_BYTES)
    say_at_s = time.monotonic() + SAID_AFTER_S
    while names := [learner.name for learner in learners if learner.exit_code() is None]:
        if patience.is_over():
            return
        if time.monotonic() > say_at_s:
            say_at_s = math.inf
            with contextlib.suppress(OSError):
                say(f"waits for {', '.join(names)} to save and end; Ctrl-C now would kill it")
        _wait_all(learners, time.monotonic() + LOOK_S)
    # A script that spawns its ranks ends before them.
    patience = Patience(min(ORPHANS_S, timeout_s), moved, least_written=WRITTEN_BYTES)
    while any(family(learner.pid) for learner in learners) and not patience.is_over():
        time.sleep(POLL_S)


def wait_while_busy(children: Sequence[Child], timeout_s: float) -> None:
    """Wait until these processes have ended, or have made no progress for `timeout_s`."""

    def running() -> list[Child]:
        return [child for child in children if child.exit_code() is None]

    patience = Patience(timeout_s, lambda: [child.bytes_moved() for child in running()])
    while running() and not patience.is_over():
        _wait_all(children, time.monotonic() + LOOK_S)


def _wait_all(children: Sequence[Child], deadline: float) -> None:
    while time.monotonic() < deadline:
        if all(child.exit_code() is not None for child in children):
            return
        time.sleep(POLL_S)


# -------------------------------------------------------------------------------------------------
# SIGINT (Ctrl-C), SIGTERM and SIGHUP as a flag.


SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Interrupt:
    """`with Interrupt() as interrupt`: `interrupt.requested` turns true at the first signal.

    SIGHUP counts as SIGTERM, except under `nohup`. A later Ctrl-C raises KeyboardInterrupt, unless
    it comes at once, as when a wrapper passes it on. The other signals may be repeated. In another
    thread than the main one (of a sweeper) Python allows no handlers, so `requested` stays false.

    Within the block and after a signal, printing never fails: the terminal or `tee` may be gone.
    """

    def __init__(self) -> None:
        self.requested = False
        self.signal: int | None = None  # the first one
        self._noted_s = 0.0
        self._before: dict[signal.Signals, Any] = {}
        self._outputs: dict[str, _Output] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
            taken = [number for number in SIGNALS if not (is_nohup and number == signal.SIGHUP)]
            self._before = {number: signal.signal(number, self._note) for number in taken}
            self._outputs = {name: _Output(getattr(sys, name)) for name in ("stdout", "stderr")}
            for name, output in self._outputs.items():
                setattr(sys, name, output)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        for name, output in self._outputs.items():
            if getattr(sys, name) is output and not self.requested:
                setattr(sys, name, output.real)

    def _note(self, number: int, frame: FrameType | None) -> None:
        if not self.requested:
            self.signal = signal.SIGTERM if number == signal.SIGHUP else number
            self._noted_s = time.monotonic()
            self.requested = True
        elif number == signal.SIGINT and time.monotonic() - self._noted_s > AT_ONCE_S:
            raise KeyboardInterrupt


class _Output:
    """Stands for stdout or stderr, and discards all output once its reader is gone."""

    def __init__(self, real: TextIO) -> None:
        self.real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self.real, name)

    def write(self, text: str) -> int:
        with self._unless_gone():
            self.real.write(text)
        return len(text)

    def flush(self) -> None:
        with self._unless_gone():
            self.real.flush()

    @contextlib.contextmanager
    def _unless_gone(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in (errno.EPIPE, errno.EIO):
                raise
            with open(os.devnull, "w") as nowhere:
                os.dup2(nowhere.fileno(), self.real.fileno())
