"""The one restart policy, which the local launcher, Slurm's jobs, Ray's tasks and sites follow.

A batch script asks it as a program, with the exit code and the seconds of each start so far:

    python -m dd_lightning.experiment.running.restarts MAX_RESTARTS RESTART_AFTER_S CODE:SECONDS ...

That prints the seconds to wait before the next start, or exits with 1 where none follows.
"""

from __future__ import annotations

import signal
import sys
import time
from dataclasses import dataclass
from typing import Literal, NamedTuple

from dd_lightning.errors import ExitCode

DONE = "done"
LEFT = "left"
RESTART = "restart"
GIVE_UP = "give up"
CRASH_LOOP = 5  # failed starts in a row with the same exit code, after which it is given up
MOST_FAILED_STARTS = 20  # the same where their exit codes differ
QUICK_CRASH_S = 600.0
MOST_BACK_OFF_S = 30.0


class Decision(NamedTuple):
    """What follows the end of a process: `DONE`, `LEFT`, `GIVE_UP`, or `RESTART` after a pause."""

    what: str
    why: str
    pause_s: float = 0.0


FINAL: dict[int, Decision] = {  # the exit codes after which no process is started again
    ExitCode.FINISHED: Decision(DONE, "it has finished"),
    ExitCode.INTERRUPTED: Decision(LEFT, "it was told to end and left in order"),
    ExitCode.WRONG_SETTING: Decision(
        GIVE_UP, "a wrong setting: started again it would end the same way"
    ),
}


@dataclass(slots=True)
class Restarts:
    """Counts the crashes of one process, and decides whether and when it is started again.

    Args:
        max_restarts: the most restarts after crashes; evictions do not count. With "auto" only a
            crash loop ends the restarts.
        restart_after_s: the pause after a crash. Each failed start in a row doubles it.
    """

    max_restarts: int | Literal["auto"]
    restart_after_s: float
    _restarts: int = 0
    _failed_starts: int = 0  # in a row
    _alike: int = 0  # how many of the latest failed starts had the exit code `_code`
    _code: int = 0

    def after(self, code: int, had_started: bool) -> Decision:
        """Decide on a process that has ended with this exit code (negative: by that signal).

        Args:
            had_started: the process had joined the run, so this start has not failed.
        """
        if code in FINAL:
            return FINAL[code]
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code:d}"
        self._failed_starts = 0 if had_started else self._failed_starts + 1
        if had_started:
            self._alike = 0
        else:
            self._alike = self._alike + 1 if code == self._code else 1
        self._code = code
        if self._alike >= CRASH_LOOP:
            return Decision(GIVE_UP, f"a crash loop: {CRASH_LOOP} starts in a row ended {how}")
        if self._failed_starts >= MOST_FAILED_STARTS:
            return Decision(GIVE_UP, f"a crash loop: {MOST_FAILED_STARTS} starts in a row failed")
        if code == ExitCode.MOVED:
            return Decision(RESTART, how)
        if self.max_restarts == 0:
            return Decision(GIVE_UP, "launcher.max_restarts is 0")
        if self.max_restarts == self._restarts:
            why = f"it was started again {self._restarts} times (launcher.max_restarts)"
            return Decision(GIVE_UP, why)
        self._restarts += 1
        pause_s = self.restart_after_s * 2 ** max(0, self._alike - 1)
        return Decision(RESTART, how, min(pause_s, max(MOST_BACK_OFF_S, self.restart_after_s)))

    def after_seconds(self, code: int, seconds: float) -> Decision:
        """Decide whether to restart a process that exited with `code` after running for `seconds`.

        A process that ran for less than `QUICK_CRASH_S` counts as having failed to start.
        """
        return self.after(code, had_started=seconds >= QUICK_CRASH_S)


def main(argv: list[str]) -> int:
    """Print the seconds to wait before a restart, or return 1 if no restart follows.

    The module's docstring describes the arguments.
    """
    max_restarts, pause_s, *starts = argv
    restarts = Restarts("auto" if max_restarts == "auto" else int(max_restarts), float(pause_s))
    *_, decision = (restarts.after_seconds(*map(int, start.split(":"))) for start in starts)
    if decision.what == GIVE_UP:  # in a form that `failure_reason` does not take for the cause
        print(f"{time.strftime('%T')} ended with no restart: {decision.why}", file=sys.stderr)
    if decision.what != RESTART:
        return 1
    print(f"{decision.pause_s:g}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
