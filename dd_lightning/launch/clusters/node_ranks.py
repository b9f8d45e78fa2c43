"""Runs torchrun with this program's arguments, and ends with the exit code of its ranks.

torchrun itself ends with 1 whenever a rank does not finish. The restart policy would then take an
eviction or a wrong setting for a crash.
"""

from __future__ import annotations

import os
import sys

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from dd_lightning.errors import ExitCode
from dd_lightning.supervision.ending import MOST_LEAVE_S


def main(argv: list[str]) -> int:
    """Return 0, or the exit code of the rank that failed first, as a shell would report it."""
    # torchrun would kill a saving rank after 30 s. The Ray task around it bounds the wait.
    os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(MOST_LEAVE_S))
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
