"""A learner of two ranks goes on with its weights, and refuses to begin from untrained ones."""

import contextlib
import copy
import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from dd_lightning import Learner
from dd_lightning.learner import CannotTakePart
from dd_lightning.protocol.config import SyncerConfig
from tests.forked import Forked
from tests.socket_run import run_over_sockets

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.timeout(300)]


def adamw(model):
    return torch.optim.AdamW(model.parameters(), 1e-3)


def train(model, learner):
    (optimizer,) = learner.optimizers
    for _ in range(20):
        optimizer.zero_grad()
        (model(torch.ones(2, 16)) - 9).square().mean().backward()
        optimizer.step()
        learner.step(tokens=2)


def rank(folder, number, kind):
    dist.init_process_group("gloo", f"file://{folder}/store", rank=number, world_size=2)
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
    mesh = dist.init_device_mesh("cpu", (2,))
    model = DistributedDataParallel(net) if kind == "ddp" else fully_shard(net, mesh=mesh)
    states = [copy.deepcopy(net.state_dict())]

    def fit(between_phases=lambda: None):
        with Learner(model, adamw(net), takeover=True) as learner:
            train(model, learner)
            states.append(copy.deepcopy(net.state_dict()))
            between_phases()
            learner.use(adamw(net))
            train(model, learner)

    with pytest.raises(ZeroDivisionError):
        fit(lambda: 1 / 0)
    net.load_state_dict(states[0])
    with pytest.raises(CannotTakePart, match="other weights"):
        fit()
    net.load_state_dict(states[-1])
    with pytest.raises(CannotTakePart, match="untrained weights"):
        fit(lambda: [nn.init.normal_(weight) for weight in net.parameters()])
    net.load_state_dict(states[-1])
    fit()


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_only_untrained_weights_are_refused(tmp_path, kind):
    def group(address):
        env = os.environ | {"DD_SYNCER": address, "DD_LEARNER": "0", "DD_RETURNS": "true"}
        with (log := tmp_path / "log").open("w") as file, contextlib.ExitStack() as end:
            ranks = [
                Forked(__name__, str(tmp_path), number, kind, stdout=file, stderr=file, env=env)
                for number in "01"
            ]
            for one in ranks:
                end.callback(one.kill)
            assert [one.wait(200) for one in ranks] == [0, 0], log.read_text()

    timeouts = {"stay": 3.0, "rejoin": 3.0}
    run_over_sockets(tmp_path, SyncerConfig.load({"learners": 1, "timeouts": timeouts}), group)


if __name__ == "__main__":
    rank(sys.argv[1], int(sys.argv[2]), sys.argv[3])
