"""Does the comm thread's slow work elsewhere, so that no heartbeat waits for it."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


class Worker:
    """Does each job at once in the caller's thread, as a simulation needs it.

    Attributes:
        is_busy: the result of a job is still to be taken.
    """

    is_busy = False

    def run(self, job: Callable[[], T], then: Callable[[T], None] | None = None) -> None:
        """Do a job, and give its result to `then` in the caller's thread.

        A job with `then` may be given only while the worker is not busy.
        """
        result = job()
        if then is not None:
            then(result)

    def close(self) -> None:
        """Wait for the jobs that were given."""


class WorkerThread(Worker):
    """Does jobs in their order, in a thread that does not keep the process alive.

    Args:
        call: has the caller's thread run a function with arguments. A job's error is raised there.
    """

    def __init__(self, name: str, call: Callable[..., None]) -> None:
        self._call = call
        self._jobs: queue.SimpleQueue[tuple[Any, Any] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=f"dd-lightning-{name}", daemon=True)
        self._thread.start()

    def run(self, job: Callable[[], T], then: Callable[[T], None] | None = None) -> None:
        self.is_busy |= then is not None
        self._jobs.put((job, then))

    def close(self) -> None:
        self._jobs.put(None)
        self._thread.join()  # whoever stops the comm thread bounds this wait

    def _work(self) -> None:
        while self._do_next():  # in a call of its own, so that no fragment outlives its job
            pass

    def _do_next(self) -> bool:
        given = self._jobs.get()
        if given is None:
            return False
        job, then = given
        try:
            result = job()
        except BaseException as error:
            self._call(_raise, error)
        else:
            if then is not None:
                self._call(self._hand_over, then, result)
        return True

    def _hand_over(self, then: Callable[[T], None], result: T) -> None:
        self.is_busy = False
        then(result)


def _raise(error: BaseException) -> None:
    raise error
