"""Makes the repository's root and its `scripts` importable: tests share `tests.tapes` and the like,
and the scripts' parts are tested by name, as `bench_overhead`."""

from __future__ import annotations

import gc
import signal
import sys
from pathlib import Path

from hypothesis import settings

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell starts a job in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)
for folder in ("benchmarks", "studies", ""):
    sys.path.append(str(Path(__file__).parents[1] / "scripts" / folder))
settings.register_profile("quick", max_examples=20)  # of `make test`, for what is expensive


def pytest_collection_finish() -> None:
    """The garbage collector need not look through all that was imported, again and again."""
    gc.freeze()
