"""Runs a user's script with seeded random numbers, the same in every copy of it.

So all learners hold out the same samples, even if the script splits its data without a seed. A seed
that the script sets wins. From its first step on, each learner has random numbers of its own.
"""

from __future__ import annotations

import functools
import os
import random
import sys

from dd_lightning.registration import when_imported
from dd_lightning.scheduler import SEED
from dd_lightning.supervision.forks import print_from_script, run_as_python


def main() -> None:
    """Run what the arguments name. It imports numpy and torch itself, after its own variables."""
    seed = int(os.environ[SEED])
    random.seed(seed)
    when_imported("numpy.random", lambda module: module.seed(seed))
    when_imported("torch", lambda module: module.manual_seed(seed))
    sys.excepthook = functools.partial(print_from_script, callers=(__file__,))
    run_as_python(sys.argv[1:])


if __name__ == "__main__":
    main()
