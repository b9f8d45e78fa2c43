"""`dd-lightning syncer` that is killed in the middle of its second upload of a checkpoint."""

from __future__ import annotations

import itertools
import os
import signal
import sys

from dd_lightning.syncer import command
from dd_lightning.syncer.mirror_store import Store

put, checkpoints = Store.write, itertools.count(1)


def put_half(self, folder, name, blocks):
    def half():
        data = b"".join(blocks)
        yield data[: 3 * len(data) // 4]
        os.kill(os.getpid(), signal.SIGKILL)

    dies = name.endswith(".ckpt") and next(checkpoints) == 2
    put(self, folder, name, half() if dies else blocks)


if __name__ == "__main__":
    Store.write = put_half
    sys.exit(command.main())
