"""Before a learner has joined, its ranks outlast rank 0's waits, and use no GPU of another."""

import datetime
import multiprocessing
import time

import pytest
import torch.distributed as dist

from dd_lightning.learner import group
from dd_lightning.learner.process.interfaces import gloo_group
from tests.trainers import WAIT_S

pytestmark = [pytest.mark.integration, pytest.mark.patient]
TIMEOUT_S = 3


def waits(rank):
    dist.barrier()
    dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=TIMEOUT_S))
    group.PATIENCE_S = 0.2
    assert group.of_rank_zero(lambda: time.sleep(2 * TIMEOUT_S) or rank + 7, int) == 7


def connects(rank):
    """Such collectives choose the current GPU, and not the model's."""
    dist.distributed_c10d._get_object_coll_device = None
    dist.barrier(gloo_group(None))


def as_rank(work, rank, store):
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    work(rank)
    dist.barrier()


@pytest.mark.filterwarnings("ignore:.*multi-threaded")
@pytest.mark.parametrize("work", [waits, connects])
def test_two_ranks(work, tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    forks = multiprocessing.get_context("fork")
    ranks = [
        forks.Process(target=as_rank, args=(work, rank, tmp_path / "store")) for rank in (0, 1)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(WAIT_S)
        process.kill()
    assert [process.exitcode for process in ranks] == [0, 0]
