"""`dd-lightning syncer` that is killed in the middle of its second upload of a checkpoint."""

from __future__ import annotations

import os
import signal
import sys

from dd_lightning.syncer import command
from dd_lightning.syncer.mirror import COPIES
from dd_lightning.syncer.mirror_store import Store

put, written = Store.write, set()


def put_half(self, folder, name, blocks):
    def half():
        data = b"".join(blocks)
        yield data[: 3 * len(data) // 4]
        os.kill(os.getpid(), signal.SIGKILL)

    is_checkpoint = name.endswith(".ckpt")  # or a further syncer's part of one
    put(self, folder, name, half() if is_checkpoint and "index" in written else blocks)
    if is_checkpoint:
        written.add("checkpoint")
    elif folder == COPIES and written:
        written.add("index")


if __name__ == "__main__":
    Store.write = put_half
    sys.exit(command.main())
