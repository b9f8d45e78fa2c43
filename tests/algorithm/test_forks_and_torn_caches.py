"""What a learner's arithmetic leaves to a forked child, and what a crash leaves to it."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.virtual]
FORKS = """
import os
from dd_lightning.algorithm.sums import keep_from_forks, large_empty

keep_from_forks()
weights = large_empty(25_000_000).fill_(1)
if not os.fork():
    print(weights.count_nonzero().item(), flush=True)
    del weights
    os._exit(int(large_empty(25_000_000).fill_(2).max()))  # the block is used again
print(os.waitstatus_to_exitcode(os.wait()[1]), int(weights.min()))
"""
COMPILES = """
import pathlib, sys
from dd_lightning.algorithm import rounding

def loop(number, values):
    values[0] = number

rounding._compile(loop, "float32[::1]")
(file,) = pathlib.Path(sys.argv[1]).rglob("*.nbc")
for torn in (b"", file.read_bytes()[:100]):
    file.write_bytes(torn)
    rounding._compile.__wrapped__(loop, "float32[::1]")(7, values := rounding.np.zeros(1, "f"))
    print(int(values[0]))
"""


def output_of(source, folder):
    (folder / "script.py").write_text(source)
    environment = os.environ | {"NUMBA_CACHE_DIR": str(folder), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, folder / "script.py", folder]
    return subprocess.check_output(command, env=environment, text=True, timeout=100).split()


@pytest.mark.skipif(sys.platform != "linux", reason="MADV_WIPEONFORK is Linux's")
def test_a_forked_child_holds_no_page_of_a_large_block(tmp_path):
    assert output_of(FORKS, tmp_path) == ["0", "2", "1"]


def test_a_torn_cache_of_numba_is_passed_over(tmp_path):
    assert output_of(COMPILES, tmp_path) == ["7", "7"]
