"""Two ways to poll: until a condition holds, and in the background for the length of a block."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

POLL_S = 0.1


def wait_until(
    condition: Callable[[], object], timeout_s: float = math.inf, every_s: float = POLL_S
) -> bool:
    """Return True as soon as the condition holds, or False after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(every_s)
    return True


@contextlib.contextmanager
def repeating(work: Callable[[], None], every_s: float, finish_s: float = 0.0) -> Iterator[None]:
    """Call `work` from a thread during the block. A call in progress gets `finish_s` to return."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(every_s):
            work()

    thread = threading.Thread(target=repeat, name=work.__name__, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(finish_s)
