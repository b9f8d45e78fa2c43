"""What the user is shown of a process's log: why it failed, and how its data preparation goes."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable
from pathlib import Path

from dd_lightning.settings.masking import mask_text

TAIL_BYTES = 65536
MOST_REASON = 500  # characters; the log has the rest
TRACEBACK = "Traceback (most recent call last):"
RANK = re.compile(r"^\[rank\d+\]: ?")  # torch.distributed puts it before each line of a traceback
# what torchrun, srun and our batch scripts write after the process that they started has failed
AFTERWORD = re.compile(r"srun: |slurmstepd|\d\d:\d\d:\d\d ended with |\S+\.ChildFailedError")
PROGRESS = re.compile(r" (?:INFO|WARNING) (data: .*)")  # logged by the tasks' data modules
DISK_FULL = re.compile("No space left on device|Disk quota exceeded")
SILENCE_S = 30.0


def end_of(log: Path, start: int = 0) -> str:
    """Return the last `TAIL_BYTES` of a log, but nothing before the byte offset `start`."""
    with open(log, "rb") as file:
        file.seek(max(start, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        return file.read().decode(errors="replace")


def failure_reason(log: Path, start: int = 0) -> str:
    """Return the exception of the log's last traceback, else its last line, or "" without a log.

    Args:
        start: the byte offset at which the output of the failed process begins.
    """
    if not log.is_file():
        return ""
    text = end_of(log, start)
    exception = ""
    last = ""
    in_traceback = False
    for line in (RANK.sub("", line).rstrip() for line in text.splitlines()):
        if line.endswith(TRACEBACK):  # a progress bar may stand before it
            in_traceback = True
        elif AFTERWORD.match(line):
            in_traceback = False
        elif line and not line[0].isspace():
            last = line
            if in_traceback:
                exception = line
                in_traceback = False
    reason = exception or last
    if (full := DISK_FULL.search(text)) and exception and full[0] not in reason:
        reason = f"{full[0]}, then {reason}"  # torch reports a failed write in words of its own
    return mask_text(reason)[:MOST_REASON]


class DataProgress:
    """Shows the new log lines of the data preparation, and a sign of life while it is silent."""

    def __init__(
        self, log: Path, say: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._log = log
        self._say = say
        self._clock = clock
        self._lines = NewLines(log)
        self._began_s = self._said_s = clock()

    def show(self) -> None:
        """Show the data preparation's progress since the last call."""
        now = self._clock()
        lines = PROGRESS.findall(self._lines.read())
        if not lines and now - self._said_s >= SILENCE_S:
            lines = [f"data: still being prepared after {now - self._began_s:.0f} s ({self._log})"]
        for line in lines:
            self._say(line)
            self._said_s = now


class NewLines:
    """Follows a log from its present end."""

    def __init__(self, log: Path) -> None:
        self._log = log
        self._offset = log.stat().st_size if log.exists() else 0

    def read(self) -> str:
        """Return the whole lines that were added since the last call."""
        if not self._log.exists():
            return ""
        with open(self._log, "rb") as file:
            file.seek(self._offset)
            whole, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(whole + newline)
        return (whole + newline).decode(errors="replace")
