"""How a learner's process ends: by SIGTERM, or with its script.

SIGTERM is only noted. The loop ends between two steps, on all ranks after the same one, with an
exit code on which schedulers start the learner again.
"""

from __future__ import annotations

import logging
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType, TracebackType
from typing import Any

from dd_lightning.errors import ExitCode
from dd_lightning.scheduler import is_started_again

LEFT_CODE = ExitCode.INTERRUPTED
MOVED_CODE = ExitCode.MOVED


class Terminated(SystemExit):
    """Raised between two steps, or while it joins, in a process that got SIGTERM."""


@contextmanager
def quiet_on_sigterm() -> Iterator[None]:
    """Turn a wait that SIGTERM has interrupted into an exit without a traceback."""
    try:
        yield
    except InterruptedError as error:
        logging.getLogger(__name__).warning("%s", error)
        raise Terminated(MOVED_CODE if is_started_again(default=False) else LEFT_CODE) from None


class SignalStop:
    """Handles SIGTERM in a loop that has no handler. A user's own handler stays in charge."""

    def __init__(self) -> None:
        self.told = False  # this process got the signal
        self.is_agreed = False  # all ranks know that one did

    def listen(self) -> None:
        """Install the handler, unless the user has one."""
        if _in_main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._note)

    def release(self) -> None:
        """Undo `listen`."""
        if _in_main_thread() and signal.getsignal(signal.SIGTERM) == self._note:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def obey(self) -> None:
        """Make the loop end after this step."""
        self.is_agreed = True

    def _note(self, number: int, frame: FrameType | None) -> None:
        if self.told:  # a second one: no step has ended since the first
            self.release()
            signal.raise_signal(number)
        self.told = True


class TrainerStop:
    """Handles SIGTERM under Lightning's Trainer, which ends its loop itself.

    Lightning's own handler issues a collective wherever the training thread happens to be, which
    meets whatever collective the other ranks are in. In a group it is replaced by one that only
    notes the signal; the next step boundary shares it.
    """

    is_agreed = False  # the Trainer looks itself

    def __init__(self, trainer: Any, is_group: bool) -> None:
        self._noted = False
        self._is_group = is_group
        self._connector = trainer._signal_connector

    @property
    def told(self) -> bool:
        """Whether this process got SIGTERM."""
        return self._noted or self._connector.received_sigterm

    def listen(self) -> None:
        """Take the place of Lightning's handler, if it has registered one; others stay."""
        registered: Any = signal.getsignal(signal.SIGTERM)
        if self._is_group and hasattr(registered, "signal_handlers"):
            registered.signal_handlers = [
                self._note if handler == self._connector._sigterm_notifier_fn else handler
                for handler in registered.signal_handlers
            ]

    def release(self) -> None:
        """Do nothing, because Lightning restores the handlers."""

    def obey(self) -> None:
        """Make Lightning's loop end before the next batch. Every rank calls this."""
        self._connector.received_sigterm = True

    def _note(self, number: int, frame: FrameType | None) -> None:
        self._noted = True


def at_end_of_script(end: Callable[[BaseException | None], None]) -> None:
    """Call `end` when this process ends, with the uncaught exception if there was one."""
    uncaught: list[BaseException] = []
    show = sys.excepthook

    def note(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        uncaught.append(error)
        show(kind, error, trace)

    sys.excepthook = note
    # Not `atexit`: this comes earlier, while thread pools and process groups still work, and it
    # runs in children of `multiprocessing` too.
    threading._register_atexit(lambda: end(uncaught[-1] if uncaught else None))  # type: ignore[attr-defined]


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def goodbye_after(error: BaseException, is_group: bool) -> str:
    """Return what a learner that this error ends tells the syncer, and settle its exit code.

    A learner that comes back says nothing, so that the syncer goes on expecting it.
    """
    has_lost_a_rank = is_group and isinstance(error, RuntimeError)  # as collectives then raise
    is_restarted = not isinstance(error, KeyboardInterrupt) and is_started_again(default=False)
    reason = f"{type(error).__name__}: {error}"[:200]
    if is_restarted and isinstance(error, SystemExit) and error.code == LEFT_CODE:
        error.code = MOVED_CODE
    return "" if has_lost_a_rank or is_restarted else reason
