"""No thread of a learner's own gloo group is left when the interpreter shuts down.

Such a thread may still be releasing the last collective's tensors, which then aborts the process.
"""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.patient]
RANK = """
import atexit, os, sys, time
import torch.distributed as dist

# Under any backend but plain "gloo", such as NCCL, a learner makes a gloo group of its own.
dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
world = dist.group.WORLD  # as DDP keeps it
threads = lambda: set(os.listdir("/proc/self/task"))
atexit.register(lambda: print("left:", len(wait_until_gone(ours))))

def wait_until_gone(some):  # the kernel lists a joined thread for a moment longer
    deadline = time.monotonic() + 10
    while some & threads() and time.monotonic() < deadline:
        time.sleep(0.01)
    return some & threads()

from dd_lightning.learner.group import Group
from dd_lightning.learner.process.stopping import SignalStop

before = threads()
group = Group(None, SignalStop())
ours = threads() - before
assert ours and group.agree(5, has_stepped=True) == (5, False)
if sys.argv[1] == "True":
    dist.destroy_process_group()
"""


@pytest.mark.parametrize("script_destroys_its_group", [False, True])
def test_a_learners_gloo_threads_end_before_the_interpreter(script_destroys_its_group):
    ended = subprocess.run(
        [sys.executable, "-c", RANK, str(script_destroys_its_group)],
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    last = ended.stdout.splitlines()[-1:]  # the gloo of torch 2.9 prints lines of its own
    assert (ended.returncode, last) == (0, ["left: 0"]), ended.stderr
    assert "Traceback" not in ended.stderr
