"""An event loop with real sockets, whose clock runs only while it has nothing to do.

Neither CPU time nor a late wake-up counts, so a busy machine measures what a quiet one does.
"""

import asyncio
import selectors

TICK_S = 0.001
WAIT_S = 100.0  # bound on a test, by that clock


class IdleSelector(selectors.DefaultSelector):
    idle_s = 0.0

    def select(self, timeout=None):
        timeout = TICK_S if timeout is None else min(timeout, TICK_S)
        events = super().select(timeout)
        if not events:
            self.idle_s += max(timeout, 1e-9)  # asyncio calls a timer up to a nanosecond early
        return events


class IdleLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.clock = IdleSelector()
        super().__init__(self.clock)

    def time(self):
        return self.clock.idle_s


def run(test):
    with asyncio.Runner(loop_factory=IdleLoop) as runner:
        return runner.run(asyncio.wait_for(test, WAIT_S))


def now():
    return asyncio.get_running_loop().time()
