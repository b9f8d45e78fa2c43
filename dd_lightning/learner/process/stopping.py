"""How a learner's process ends: by SIGTERM, or with its script.

SIGTERM is only noted, however often it comes, and SIGHUP counts as SIGTERM. The loop ends between
two steps, on all ranks after the same one, with an exit code on which schedulers start the learner
again. From then on the process ignores both signals, since it may be saving.
"""

from __future__ import annotations

import atexit
import functools
import logging
import multiprocessing
import operator
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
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


def _ignore(number: int, frame: FrameType | None) -> None:
    """Handle SIGTERM in a process that has left its run because of it."""


def _hang_up(number: int, frame: FrameType | None) -> None:
    """Treat SIGHUP as SIGTERM. Printing to a closed terminal would raise before the save."""
    outputs = select.poll()
    for descriptor in (1, 2):
        outputs.register(descriptor, select.POLLHUP)
    with open(os.devnull, "w") as nowhere:
        for descriptor, _ in outputs.poll(0):
            os.dup2(nowhere.fileno(), descriptor)
    signal.raise_signal(signal.SIGTERM)


def _swap(number: int, known: tuple[Any, ...], handler: Any) -> None:
    """Set a handler in place of a known one. A user's own stays, and so does that of `nohup`."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(number) in known:
        signal.signal(number, handler)


@atexit.register
def _ignore_to_the_end() -> None:
    """Python drops its handlers seconds before it exits, and a signal would then spoil the code."""
    if signal.getsignal(signal.SIGTERM) is _ignore:
        _swap(signal.SIGTERM, (_ignore,), signal.SIG_IGN)
        _swap(signal.SIGHUP, (_hang_up,), signal.SIG_IGN)


class SignalStop:
    """Handles SIGTERM in a loop that has no handler. A user's own handler stays in charge."""

    def __init__(self) -> None:
        self.told = False  # this process got the signal
        self.is_agreed = False  # all ranks know that one did

    def listen(self) -> None:
        """Install the handlers, unless the user has some."""
        _swap(signal.SIGTERM, (signal.SIG_DFL, _ignore), self._note)
        _swap(signal.SIGHUP, (signal.SIG_DFL,), _hang_up)

    def release(self) -> None:
        """Undo `listen`, unless the process is ending by a signal."""
        if self.told or self.is_agreed:
            _swap(signal.SIGTERM, (self._note,), _ignore)
        else:
            _swap(signal.SIGTERM, (self._note,), signal.SIG_DFL)
            _swap(signal.SIGHUP, (_hang_up,), signal.SIG_DFL)

    def obey(self) -> None:
        """Make the loop end after this step."""
        self.is_agreed = True

    def _note(self, number: int, frame: FrameType | None) -> None:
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
        _swap(signal.SIGHUP, (signal.SIG_DFL,), _hang_up)
        registered: Any = signal.getsignal(signal.SIGTERM)
        if self._is_group and hasattr(registered, "signal_handlers"):
            registered.signal_handlers = [
                self._note if handler == self._connector._sigterm_notifier_fn else handler
                for handler in registered.signal_handlers
            ]

    def release(self) -> None:
        """Choose the handlers that Lightning restores at the end of the fit."""
        restored = self._connector._original_handlers
        for number, ours in ((signal.SIGTERM, _ignore), (signal.SIGHUP, _hang_up)):
            if restored.get(number) in (signal.SIG_DFL, ours):
                restored[number] = ours if self.told else signal.SIG_DFL
        if not self.told:
            _swap(signal.SIGHUP, (_hang_up,), signal.SIG_DFL)

    def obey(self) -> None:
        """Make Lightning's loop end before the next batch. Every rank calls this."""
        self._connector.received_sigterm = True

    def _note(self, number: int, frame: FrameType | None) -> None:
        self._noted = True


def at_end_of_script(end: Callable[[BaseException | None], None]) -> None:
    """Call `end` when this process ends, with the uncaught exception if there was one."""
    earlier = getattr(sys, "last_exc", None)
    pid = os.getpid()

    def call() -> None:
        uncaught = getattr(sys, "last_exc", None)
        if os.getpid() == pid:  # a forked worker of a loader inherits the call
            end(None if uncaught is earlier else uncaught)

    # Not `atexit`: this comes earlier, while thread pools and process groups still work, and it
    # runs in children of `multiprocessing` too.
    threading._register_atexit(call)  # type: ignore[attr-defined]


@dataclass(slots=True)
class EarlierRanks:
    """What a script tells its spawned ranks, since each training has new processes."""

    have_trained: bool = False


SPAWNED = EarlierRanks()


def relay_to_spawned_ranks(launcher: Any, in_rank: Callable[..., Any] = operator.call) -> None:
    """Make a launcher of Lightning's that spawns the ranks pass SIGTERM on, and wait for them.

    The ranks would die with the process that has spawned them.

    Args:
        in_rank: each rank calls it with the launched function and that function's arguments.
    """
    if hasattr(launcher, "_start_method"):
        launcher.launch = functools.partial(_launch_relaying, launcher, in_rank)


def _launch_relaying(
    launcher: Any, in_rank: Callable[..., Any], function: Any, /, *args: Any, **kwargs: Any
) -> Any:
    from torch.multiprocessing import ProcessExitedException

    _swap(signal.SIGTERM, (signal.SIG_DFL, _ignore), _relay)
    _swap(signal.SIGHUP, (signal.SIG_DFL,), _hang_up)
    rank = functools.partial(_as_rank, SPAWNED.have_trained, in_rank, function)
    try:
        result = type(launcher).launch(launcher, rank, *args, **kwargs)
        SPAWNED.have_trained |= "trainer" not in kwargs or kwargs["trainer"].state.fn == "fit"
        return result
    except ProcessExitedException as error:
        if error.exit_code not in (LEFT_CODE, MOVED_CODE):
            raise
        raise Terminated(error.exit_code) from None
    finally:
        _stop_relaying()


def _as_rank(have_trained: bool, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    SPAWNED.have_trained = have_trained
    return call(*args, **kwargs)


def _relay(number: int, frame: FrameType | None) -> None:
    for rank in multiprocessing.active_children():
        rank.terminate()


def _stop_relaying() -> None:
    if signal.getsignal(signal.SIGTERM) is _relay:
        _swap(signal.SIGTERM, (_relay,), signal.SIG_DFL)
        _swap(signal.SIGHUP, (_hang_up,), signal.SIG_DFL)


os.register_at_fork(after_in_child=_stop_relaying)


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
