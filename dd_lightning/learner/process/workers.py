"""Lets the workers of a `DataLoader` outlive a signal that a scheduler sends to all processes.

torch ends a worker at SIGTERM and then raises in the training thread, so that nothing is saved.
Here a worker ignores the signal. It ends when its parent ends it, or when that parent is gone.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import multiprocessing.process
import multiprocessing.resource_tracker
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

PREEMPTION = (signal.SIGTERM, signal.SIGHUP)
END = signal.SIGVTALRM  # from the parent, in place of SIGTERM; no scheduler sends it
END_S = 2.0  # after which a worker that hangs in native code is killed


@functools.cache
def protect_workers() -> None:
    """Protect the workers that this process starts from now on, by any start method."""
    owner = multiprocessing.process.BaseProcess
    start = owner.start

    @functools.wraps(start)
    def protected(process: Any) -> None:
        _start(start, process)

    setattr(owner, "start", protected)  # noqa: B010 (a method cannot be assigned for mypy)


def _start(start: Callable[[Any], None], process: Any) -> None:
    """Start a process. A worker begins with blocked signals, since its imports take seconds."""
    target: Any = getattr(process, "_target", None)
    if _is_worker_loop(target):
        # Ctrl-C, too, is the parent's to answer if that has a handler of its own.
        handles_ctrl_c = signal.getsignal(signal.SIGINT) is not signal.default_int_handler
        ignored = (*PREEMPTION, *[signal.SIGINT] * handles_ctrl_c)
        process._target = functools.partial(_work, target, ignored)
        with _blocked((*PREEMPTION, END)):
            start(process)
        process._popen.terminate = functools.partial(_end, weakref.proxy(process._popen))
    elif (getattr(process, "_start_method", None) or _default_method()) == "forkserver":
        # This may start the server, without which later workers cannot live.
        multiprocessing.resource_tracker.ensure_running()  # its own start unblocks SIGTERM
        process._unblocks = _Unblocks()
        with _blocked(PREEMPTION):
            start(process)
    else:
        start(process)


def _is_worker_loop(target: Any) -> bool:
    """Return whether this is the loop of torch's workers, or of those of torchdata."""
    name = getattr(target, "__name__", "")
    return name == "_worker_loop" and target.__module__.startswith("torch")


def _default_method() -> str:
    given = multiprocessing.get_start_method(allow_none=True)
    return given or multiprocessing.get_all_start_methods()[0]


class _Unblocks:
    """Gives the signals back to the process that unpickles it, which is no loader's worker."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_UNBLOCK, (*PREEMPTION, END))


@contextlib.contextmanager
def _blocked(numbers: Iterable[int]) -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _end(popen: Any) -> None:
    popen._send_signal(END)
    if popen.wait(END_S) is None:
        popen.kill()


def _work(loop: Callable[..., None], ignored: Iterable[int], *args: Any, **kwargs: Any) -> None:
    """Run a worker's loop, with our handlers set right after it has set torch's."""
    from torch.utils.data._utils import signal_handling

    set_torchs = signal_handling._set_worker_signal_handlers

    def set_handlers() -> None:
        set_torchs()
        for number in ignored:
            # A handler, since the programs that a data set starts would inherit SIG_IGN.
            signal.signal(number, lambda *_: None)
            signal.siginterrupt(number, False)
        signal.signal(END, lambda *_: os._exit(0))  # torch takes any other code for a crash
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (*PREEMPTION, END))

    signal_handling._set_worker_signal_handlers = set_handlers
    threading.Thread(target=_end_with_parent, name="dd-lightning-parent", daemon=True).start()
    loop(*args, **kwargs)


def _end_with_parent() -> None:
    """torch notices a parent's death only between two batches, and never under a fork server."""
    parent = multiprocessing.parent_process()
    assert parent is not None  # this is a worker
    parent.join()
    os._exit(0)
