"""The one restart policy: whether and when a job is started again, by its exit codes alone."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import Literal, NamedTuple

from dd_lightning.errors import ExitCode

DONE = "done"
LEFT = "left"
RESTART = "restart"
GIVE_UP = "give up"
HAND_BACK = "hand back"  # to the caller or its scheduler, which may start the job elsewhere
IN_ORDER = (ExitCode.FINISHED, ExitCode.INTERRUPTED)  # the exit codes that are no failure
CRASH_LOOP = 5  # failed starts in a row with the same exit code, after which it is given up
MOST_FAILED_STARTS = 20  # the same where their exit codes differ
QUICK_CRASH_S = 600.0
MOST_BACK_OFF_S = 30.0


class Decision(NamedTuple):
    """What follows the end of a process.

    Attributes:
        what: `DONE`, `LEFT`, `GIVE_UP`, `HAND_BACK`, or `RESTART` after `pause_s`.
        code: the exit code with which the job ends, if no start follows.
    """

    what: str
    why: str
    code: int
    pause_s: float = 0.0


FINAL: dict[int, tuple[str, str]] = {  # the exit codes after which no process is started again
    ExitCode.FINISHED: (DONE, "it has finished"),
    ExitCode.INTERRUPTED: (LEFT, "it was told to end and left in order"),
    ExitCode.WRONG_SETTING: (GIVE_UP, "a wrong setting: started again it would end the same way"),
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
            return Decision(*FINAL[code], code)
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code:d}"
        self._failed_starts = 0 if had_started else self._failed_starts + 1
        if had_started:
            self._alike = 0
        else:
            self._alike = self._alike + 1 if code == self._code else 1
        self._code = code
        if self._alike >= CRASH_LOOP:
            why = f"a crash loop: {CRASH_LOOP} starts in a row ended {how}"
            return Decision(GIVE_UP, why, code)
        if self._failed_starts >= MOST_FAILED_STARTS:
            why = f"a crash loop: {MOST_FAILED_STARTS} starts in a row failed"
            return Decision(GIVE_UP, why, code)
        if code == ExitCode.MOVED:
            return Decision(RESTART, how, code)
        if self.max_restarts == 0:
            return Decision(GIVE_UP, "launcher.max_restarts is 0", code)
        if self.max_restarts == self._restarts:
            why = f"it was started again {self._restarts} times (launcher.max_restarts)"
            return Decision(GIVE_UP, why, code)
        self._restarts += 1
        pause_s = self.restart_after_s * 2 ** max(0, self._alike - 1)
        most_s = max(MOST_BACK_OFF_S, self.restart_after_s)
        return Decision(RESTART, how, code, min(pause_s, most_s))

    def after_seconds(self, code: int, seconds: float) -> Decision:
        """Decide whether to restart a process that exited with `code` after running for `seconds`.

        A process that ran for less than `QUICK_CRASH_S` counts as having failed to start.
        """
        return self.after(code, had_started=seconds >= QUICK_CRASH_S)
