"""Lets the Trainers of several threads ask for their loaders at the same time.

Lightning patches all loader classes while it calls `train_dataloader`, and restores them without a
lock. Real learners have a process each, but those of many tests are threads.
"""

import threading
from collections import Counter
from contextlib import contextmanager


def shared_by_threads(patch):
    """Return a context like `patch` that the first thread enters and the last one leaves."""
    lock, users, entered = threading.Lock(), Counter(), {}

    @contextmanager
    def shared(*arguments):
        with lock:
            if not users[arguments]:
                entered[arguments] = patch(*arguments)
                entered[arguments].__enter__()
            users[arguments] += 1
        try:
            yield
        finally:
            with lock:
                users[arguments] -= 1
                if not users[arguments]:
                    entered.pop(arguments).__exit__(None, None, None)

    return shared
