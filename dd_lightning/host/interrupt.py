"""Turns SIGINT (Ctrl-C), SIGTERM and SIGHUP into a flag, so that a launcher can end in order."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any, Self, TextIO

AT_ONCE_S = 0.3  # between signals that are one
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
