"""A task's FSDP2 learner of two nodes saves shards, outlives a full disk, and resumes.

`python -m tests.launch.test_task_on_two_nodes FOLDER SYNCER` is one of the nodes.
"""

import json
import os
import resource
import signal
import sys
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from torch.utils._pytree import tree_map_only

from dd_lightning.experiment.training.checkpoints import CHECKPOINTS, Checkpoints
from dd_lightning.experiment.training.learner import train
from dd_lightning.learner.shards import local_part
from dd_lightning.records import read_tape
from dd_lightning.transport.addresses import free_pair
from tests.forked import Forked
from tests.syncer_process import Syncer
from tests.unit.test_launch_settings import resolved

pytestmark = [pytest.mark.integration, pytest.mark.patient]
SAVED, KILLED, WAIT_S = 2, 4, 150


class Mishaps(pl.Callback):
    """After step `SAVED` the second node's disk is full, and after `KILLED` both nodes die."""

    def on_train_start(self, trainer, module):
        self.life = "resumed" if trainer.global_step else "first"

    def on_train_batch_start(self, trainer, module, *_):
        step, rank = trainer.global_step, trainer.global_rank
        if step == SAVED:
            state = trainer.optimizers[0].state_dict()["state"]
            torch.save(tree_map_only(torch.Tensor, local_part, state), f"{self.life}-{rank}.pt")
        if (self.life, step, rank) == ("first", SAVED, 1):
            resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, 20_000))
        if (self.life, step) == ("first", KILLED):
            trainer.strategy.barrier()
            os.kill(os.getpid(), signal.SIGKILL)


def node(folder, syncer):
    os.chdir(folder)
    saver = Checkpoints(dirpath=CHECKPOINTS, save_last="link", every_n_train_steps=1)
    values = json.loads(Path("values.json").read_text())
    train(values, "0", Path(folder), syncer, callbacks=[saver, Mishaps()])


def run_nodes(folder, syncer):
    """Start the nodes as torchrun does, and return their exit codes and their output."""
    given = {"TORCHELASTIC_RUN_ID": "a", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}
    given |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_pair("127.0.0.1"))}
    given |= {"LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "lo"}
    nodes = []
    with open(folder / "log", "w") as log:
        for rank in "01":
            own = os.environ | given | {"RANK": rank, "GROUP_RANK": rank}
            nodes.append(Forked(__name__, str(folder), syncer, stdout=log, stderr=log, env=own))
    try:
        return [one.wait(WAIT_S) for one in nodes], (folder / "log").read_text()
    finally:
        for one in nodes:
            one.kill()


@pytest.mark.timeout(3 * WAIT_S)
def test_it_resumes_from_the_last_shards_that_the_disk_took(tmp_path, monkeypatch):
    monkeypatch.setenv("DD_DATA", str(tmp_path / "data"))
    values = resolved("learners=1", "learner=fsdp2", "trainer.max_steps=6")
    (tmp_path / "values.json").write_text(json.dumps(values))
    syncer = Syncer(tmp_path / "run", "--listen", "tcp://127.0.0.1:0", "learners=1")
    try:
        codes, output = run_nodes(tmp_path, syncer.address)
        assert all(codes) and "its disk takes no checkpoint (File too large)" in output, output
        (kept,) = {one.resolve() for one in (tmp_path / CHECKPOINTS).glob("*.ckpt")}
        assert len(list(kept.glob("*/*.distcp"))) == 2
        codes, output = run_nodes(tmp_path, syncer.address)
        assert codes == [0, 0], output
        assert syncer.end(WAIT_S) == 0
    finally:
        syncer.kill()
    for rank in "01":
        first, resumed = (torch.load(tmp_path / f"{one}-{rank}.pt") for one in ("first", "resumed"))
        assert first
        torch.testing.assert_close(resumed, first, atol=0, rtol=0)
    joins = [row for row in read_tape(tmp_path / "run" / "tape.jsonl") if row["event"] == "join"]
    assert (joins[-1]["state_from"], joins[-1]["state_step"]) == ("checkpoint", SAVED)


if __name__ == "__main__":
    node(*sys.argv[1:3])
