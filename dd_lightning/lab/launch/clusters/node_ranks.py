"""Runs torchrun with this program's arguments, and ends with the exit code of its ranks.

torchrun itself ends with 1 whenever a rank does not finish. The restart policy would then take an
eviction or a wrong setting for a crash.
"""

from __future__ import annotations

import sys

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from dd_lightning.errors import ExitCode


def main(argv: list[str]) -> int:
    """Return 0, or the exit code of the rank that failed first, as a shell would report it."""
    try:
        torchrun.run(torchrun.parse_args(argv))
    except ChildFailedError as error:
        _, failure = error.get_first_failure()
        is_signal = failure.exitcode < 0
        return 128 - failure.exitcode if is_signal else failure.exitcode
    except SignalException:  # The node is evicted, and torchrun has passed the signal to its ranks.
        return ExitCode.MOVED
    return ExitCode.FINISHED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
