"""Learners of two nodes without an id: every node has its host name, and its own cache of a bucket.

`python -m tests.learner.process.test_several_nodes FOLDER HOST STEP` is a node, which is killed at
STEP.
"""

import os
import shutil
import signal
import socket
import sys
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from torch.distributed.fsdp import fully_shard

from dd_lightning.learner.strategy import DecoupledDiLoCoStrategy
from dd_lightning.records import read_tape
from dd_lightning.transport.addresses import free_pair
from tests.forked import Forked
from tests.syncer_process import Syncer, until
from tests.trainers import QUIET, Regression, loader

pytestmark = [pytest.mark.integration, pytest.mark.patient]
STEPS, SAVED, WAIT_S = 12, 4, 120
HOSTS = ["a-0", "a-1", "b-0", "b-1"]


class Sharded(Regression):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def note(self, when):
        shards = [one.to_local().clone() for one in self.parameters()]
        torch.save({"step": self.global_step, "shards": shards}, f"{when}.pt")

    def on_train_start(self):
        self.note("began")
        Path(f"../{socket.gethostname()}.ready").touch()
        until(lambda: len(list(Path("..").glob("*.ready"))) == len(HOSTS))

    def on_save_checkpoint(self, checkpoint):
        if self.global_step == SAVED:
            self.note("saved")

    def on_train_batch_start(self, *_):
        if self.global_step == int(sys.argv[3]):
            self.trainer.strategy.barrier()
            os.kill(os.getpid(), signal.SIGKILL)


def node(folder, host):
    os.chdir(folder)
    socket.gethostname = lambda: host
    saver = pl.callbacks.ModelCheckpoint("bucket", every_n_train_steps=2, save_last=True)
    saver.dirpath = "bucket"  # the same path on every node, with another cache behind it
    settings = QUIET | {"enable_checkpointing": True, "num_nodes": 2, "max_steps": STEPS}
    strategy = DecoupledDiLoCoStrategy(inner="fsdp2")
    trainer = pl.Trainer(**settings, strategy=strategy, callbacks=[saver])
    trainer.fit(Sharded(lr=0.01), loader(seed=ord(host[0]), rows=400), ckpt_path="last")


def run_nodes(folder, address, killed_at):
    nodes, ports = [], {learner: free_pair("127.0.0.1") for learner in "ab"}
    with open(folder / "log", "a") as log:
        for host in HOSTS:
            (folder / host).mkdir(exist_ok=True)
            (folder / f"{host}.ready").unlink(missing_ok=True)
        for host in HOSTS:
            given = {"DD_SYNCER": address, "DD_LEARNER": "", "GLOO_SOCKET_IFNAME": "lo"}
            given |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports[host[0]])}
            given |= {"NODE_RANK": host[-1], "LOCAL_RANK": "0"}
            arguments = __name__, str(folder / host), host, str(killed_at)
            nodes.append(Forked(*arguments, stdout=log, stderr=log, env=os.environ | given))
    try:
        return [one.wait(WAIT_S) for one in nodes]
    finally:
        for one in nodes:
            one.kill()


@pytest.mark.timeout(3 * WAIT_S)
def test_sharded_learners_of_two_nodes_resume_from_a_cached_bucket(tmp_path):
    syncer = Syncer(tmp_path / "run", "--listen", "tcp://127.0.0.1:0", "learners=2")
    try:
        assert all(run_nodes(tmp_path, syncer.address, SAVED + 1))
        for first, second in (HOSTS[:2], HOSTS[2:]):  # each node stores its files, and loads all
            for source, target in ((second, first), (first, second)):
                paths = tmp_path / source / "bucket", tmp_path / target / "bucket"
                shutil.copytree(*paths, dirs_exist_ok=True)
        assert run_nodes(tmp_path, syncer.address, -1) == [0] * 4, (tmp_path / "log").read_text()
        assert syncer.end(WAIT_S) == 0
    finally:
        syncer.kill()
    for host in HOSTS:
        saved, began = (torch.load(tmp_path / host / f"{one}.pt") for one in ("saved", "began"))
        torch.testing.assert_close(began, saved, atol=0, rtol=0)
    joins = [row for row in read_tape(tmp_path / "run" / "tape.jsonl") if row["event"] == "join"]
    assert sorted(row["learner"] for row in joins) == ["a-0", "a-0", "b-0", "b-0"]
    assert [row["state_from"] for row in joins[2:]] == ["checkpoint"] * 2
    assert "is loaded by" not in (tmp_path / "log").read_text()


if __name__ == "__main__":
    node(*sys.argv[1:3])
