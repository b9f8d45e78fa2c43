"""The fates of tensors in a learner of two ranks, which comes after a learner of one process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from dd_lightning import Learner
from dd_lightning.protocol.config import SyncerConfig
from tests.socket_run import run_over_sockets
from tests.startup.quick_imports import python_path
from tests.support import stateful as s

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(400),
]
PARTS = (s.Ema, s.Flag, s.Norm, s.Frozen, s.Large)


def learn(model, trained, address, name):
    optimizer = s.Master(model, "state")
    with Learner(trained, optimizer, max_steps=12, syncer=address, learner=name) as learner:
        assert not learner.done
        s.train(model, optimizer, 12, int(name), learner.step, trained)
    return learner


def whole(model):
    return {
        name: one.full_tensor() if hasattr(one, "full_tensor") else one.clone()
        for name, one in model.state_dict().items()
    }


def rank(kind, address):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.distributed.init_process_group("gloo")
    model = s.model_of(PARTS, 1)
    model[-1].table[-1, -1] = 40  # as the other learner's; all else differs
    if kind == "fsdp2":
        trained = fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    else:
        trained = torch.nn.parallel.DistributedDataParallel(model)
    learner = learn(model, trained, address, "1")
    own = whole(model)
    learner.load_global()  # it may have made its last step before the last merge came
    torch.save((own, whole(model)), f"rank{os.environ['RANK']}.pt")
    torch.distributed.destroy_process_group()


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_all_ranks_have_the_merged_and_the_constant_state(tmp_path, kind):
    algorithm = {"preset": "diloco", "fragments": 1, "sync_every": 4}
    timeouts = {"start": 200.0}
    config = SyncerConfig.load({"algorithm": algorithm, "learners": 2, "timeouts": timeouts})
    model = s.model_of(PARTS)
    start = model[0].ema.weight.clone()

    def group(address):
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
        on_loopback = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        command = [*torchrun, *on_loopback, "--local-addr=127.0.0.1", __file__, kind, address]
        env = os.environ | {"PYTHONPATH": python_path(Path(__file__).parents[3])}
        subprocess.run(command, cwd=tmp_path, env=env, check=True, timeout=300)

    tape = run_over_sockets(tmp_path, config, lambda at: learn(model, model, at, "0"), group)
    result = s.Result(tmp_path, [], tape)
    got, warned = result.export("--allow-partial")
    own, loaded = zip(*(torch.load(tmp_path / f"rank{n}.pt") for n in (0, 1)), strict=True)
    for name in ("0.net.weight", "0.ema.weight", "2.norm.running_mean", "3.base.weight"):
        assert torch.equal(own[0][name], own[1][name]), name
        assert all(torch.equal(state[name], got[name]) for state in loaded), name
    assert torch.equal(own[1]["3.base.weight"], model[3].base.weight)
    assert torch.equal(got["3.base.weight"], model[3].base.weight)
    assert not torch.equal(got["0.ema.weight"], start) and got["1.ready"]
    assert result.fates["0.ema.weight"] == "averaged" and "left out: 4.table" in warned


if __name__ == "__main__":
    rank(*sys.argv[1:])
