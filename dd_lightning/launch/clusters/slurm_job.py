"""The supervisor's backend inside a Slurm job. Each batch script runs it as a program:

    python -m dd_lightning.launch.clusters.slurm_job FATE MAX_RESTARTS RESTART_AFTER_S

The command is in `DD_COMMAND`, so that whoever kills a script by its name spares the supervisor.
A crash is started again by `srun` on the nodes that the job has. After a preemption, or before the
time limit, the job is requeued, and this program exits with `MOVED`. Any other exit is for good.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence

from dd_lightning.errors import ExitCode
from dd_lightning.supervision.processes import Process, leave_at_once
from dd_lightning.supervision.restarts import (
    GIVE_UP,
    HAND_BACK,
    LEFT,
    RESTART,
    Decision,
    Restarts,
)
from dd_lightning.supervision.supervisor import Job, Supervisor

SRUN = ("srun", "--export=ALL", "--kill-on-bad-exit=1")
RETRY_PAUSES_S = (0, 2, 8, 30, 60)  # before each attempt to reach Slurm's controller
COMMAND_S = 60.0  # for one answer of Slurm


class Step(Process):
    """One `srun`, which prints to the job's log."""

    def __init__(self, command: Sequence[str]) -> None:
        self.srun = subprocess.Popen([*SRUN, *command])

    def exit_code(self) -> int | None:
        code = self.srun.poll()
        return 128 - code if code is not None and code < 0 else code


class SlurmJob(Job[Step]):
    """This allocation's command.

    Args:
        fate: the script that says what Slurm is doing with the job.
    """

    name = "job"

    def __init__(self, command: Sequence[str], restarts: Restarts, fate: str) -> None:
        self.signals: set[int] = set()  # that this process has received
        self._command = command
        self._restarts = restarts
        self._fate = fate

    def start(self) -> Step:
        return Step(self._command)

    def end(self, process: Step) -> None:
        """Wait, since Slurm or the batch script signals the ranks, and kills them in time."""
        process.srun.wait()

    def judge(self, process: Step, code: int, seconds: float) -> Decision:
        _note(f"{code} on {os.environ.get('SLURM_JOB_NODELIST')}")
        return self.follow_slurm() or self._restarts.after_seconds(code, seconds)

    def follow_slurm(self) -> Decision | None:
        """Return the job's end if Slurm or the run is taking it away, or else None."""
        fate = _patiently("sh", self._fate)
        if fate == "cancelled" or signal.SIGUSR2 in self.signals:
            return Decision(LEFT, "cancelled", ExitCode.INTERRUPTED)
        if fate == "preempted":
            _patiently("scontrol", "requeue", os.environ["DD_JOB"])
        is_moved = fate in ("preempted", "requeued")
        return Decision(HAND_BACK, fate, ExitCode.MOVED) if is_moved else None


def _patiently(*command: str) -> str:
    """Try a command until it has reached the controller. Return its output, or else ""."""
    for pause_s in RETRY_PAUSES_S:
        time.sleep(pause_s)
        try:
            done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=COMMAND_S)
        except subprocess.TimeoutExpired:
            continue
        answer = done.stdout.strip()
        if answer != "unknown" and (answer or done.returncode == 0):
            return answer
    return ""


def _note(ending: str) -> None:
    """Log an end, in the form that `failure_reason` does not take for its cause."""
    print(f"{time.strftime('%T')} ended with {ending}", flush=True)


def main(fate: str, max_restarts: str, pause_s: str) -> int:
    """Supervise the command, and return the job's exit code."""
    restarts = Restarts("auto" if max_restarts == "auto" else int(max_restarts), float(pause_s))
    job = SlurmJob(shlex.split(os.environ.pop("DD_COMMAND")), restarts, fate)
    for number in (signal.SIGTERM, signal.SIGUSR2):
        signal.signal(number, lambda number, _: job.signals.add(number))
    decision = Supervisor().supervise(job, lambda: bool(job.signals))
    if decision.what == RESTART:  # the signal has come between two starts
        decision = job.follow_slurm() or decision
    if decision.what == GIVE_UP:
        _note(f"no restart: {decision.why}")
    is_over = decision.what != HAND_BACK
    return ExitCode.FAILED if is_over and decision.code == ExitCode.MOVED else decision.code


if __name__ == "__main__":
    # Python's own way out drops the handlers, and a requeue's SIGTERM comes just then.
    leave_at_once(main(*sys.argv[1:]))
