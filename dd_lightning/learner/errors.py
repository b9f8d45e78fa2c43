"""Errors that are meant for whoever started a learner: one sentence each, printed alone.

Python would put it under the forty lines of the way through the Trainer, which HYDRA_FULL_ERROR=1
shows. In a program that catches them they are ordinary exceptions.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

from dd_lightning.errors import ExitCode, SettingError, wants_traceback


class PrintedAlone(Exception):
    """Has no traceback in a terminal or a notebook."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        if getattr(sys.excepthook, "func", None) is not _print_alone:
            sys.excepthook = functools.partial(_print_alone, sys.excepthook)

    def _render_traceback_(self) -> list[str]:
        """What IPython prints."""
        return [str(self)]


class CannotTakePart(PrintedAlone, ConnectionError):
    """Why a learner is not in the run."""


class CheckpointRefused(CannotTakePart, SettingError):
    """The learner's checkpoint cannot join this run. Uncaught, it gives the exit code on which no
    launcher starts the learner again."""


class DataRefused(PrintedAlone, SettingError):
    """The learner's data would spoil the run. Uncaught, it gives that exit code too."""


class NotARun(PrintedAlone, SettingError):
    """A learner was told no run to take part in, or nonsense."""


def _print_alone(others: Callable[..., Any], kind: Any, error: BaseException, trace: Any) -> None:
    if isinstance(error, PrintedAlone) and not wants_traceback():
        sys.stderr.write(f"{error}\n")  # one write: all ranks say it at once, in the same log
        sys.stderr.flush()
    else:
        others(kind, error, trace)
    is_final = isinstance(error, CheckpointRefused | DataRefused)
    if is_final and not hasattr(sys, "ps1"):  # not at a prompt
        raise SystemExit(ExitCode.WRONG_SETTING)
