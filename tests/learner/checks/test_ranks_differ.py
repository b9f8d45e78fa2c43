"""One learner of two ranks: what cannot be merged is refused by name, and tokens count once."""

from __future__ import annotations

import contextlib
import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import dd_lightning
from dd_lightning.errors import SettingError
from dd_lightning.protocol.config import SyncerConfig
from tests.forked import Forked
from tests.socket_run import run_over_sockets

pytestmark = [
    pytest.mark.integration,
    pytest.mark.patient,
    pytest.mark.slow,
    pytest.mark.timeout(300),
]


def mlp(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


def train(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with dd_lightning.Learner(model, optimizer, takeover=True) as learner:
        for _ in range(4):
            model(torch.full((8, 4), dist.get_rank() + 1.0)).sin().mean().backward()
            optimizer.step()
            learner.step(tokens=8)


def rank(folder, number, case):
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )

    dist.init_process_group("gloo", f"file://{folder}/store", rank=number, world_size=2)
    assert dd_lightning.data_slot().count == 1
    if case == "parting":  # equal at first, and nothing averages their gradients
        train(mlp(0))
        return
    with pytest.raises(SettingError, match=r"0.weight, 1.bias, 1.weight\), as pipeline stages"):
        train(mlp(0)[number : number + 1])
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net := mlp(0), ["1.weight"])
    with pytest.raises(SettingError, match=r"its own values of 1.weight, which"):
        train(DistributedDataParallel(net))
    with pytest.raises(SettingError, match=r"its own values of 0.bias, 0.weight"):
        train(mlp(number))
    mesh = dist.init_device_mesh("cpu", (2,), mesh_dim_names=("tp",))
    train(parallelize_module(mlp(0), mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()}))


def tape_of(tmp_path, case):
    def group(address):
        env = os.environ | {"DD_SYNCER": address, "DD_LEARNER": "0", "DD_RETURNS": "true"}
        with (log := tmp_path / "log").open("w") as file, contextlib.ExitStack() as end:
            ranks = [
                Forked(
                    "tests.learner.checks.test_ranks_differ",
                    str(tmp_path),
                    number,
                    case,
                    stdout=file,
                    stderr=file,
                    env=env,
                )
                for number in "01"
            ]
            for one in ranks:
                end.callback(one.kill)
            assert [one.wait(200) for one in ranks] == [0, 0], log.read_text()

    algorithm = {"preset": "diloco", "fragments": 1, "sync_every": 4}
    config = SyncerConfig.load(
        {"learners": 1, "algorithm": algorithm, "timeouts": {"rejoin": 100.0}}
    )
    return run_over_sockets(tmp_path, config, group)


def test_ranks_that_begin_equal_and_part_are_warned_of(tmp_path):
    said = [row["text"] for row in tape_of(tmp_path, "parting") if row["event"] == "warning"]
    assert " ".join(said).count("its own values of 0.bias, 0.weight") == 1


def test_own_parameters_are_refused_and_a_tensor_parallel_batch_counts_once(tmp_path):
    tape = tape_of(tmp_path, "refused")
    assert [row["tokens_merged"] for row in tape if row["event"] == "merge"] == [4 * 8]
    assert "its own values" not in (tmp_path / "log").read_text()


if __name__ == "__main__":
    rank(sys.argv[1], int(sys.argv[2]), sys.argv[3])
