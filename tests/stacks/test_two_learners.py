"""A tensor-parallel learner and a plain one train one model under the default algorithm."""

import os
import pickle
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.tensor import parallel
from torch.nn.functional import cross_entropy

from dd_lightning import Learner
from dd_lightning.protocol.config import SyncerConfig
from dd_lightning.transport.addresses import free_pair
from tests.gpu.devices import start_rank
from tests.socket_run import run_over_sockets
from tests.stacks import control
from tests.stacks.trainings import WIDTH, mlp
from tests.syncer_process import until

pytestmark = [pytest.mark.integration, pytest.mark.patient, pytest.mark.slow]
WORDS = torch.eye(WIDTH)
NEXT = (5 * torch.arange(WIDTH) + 1) % WIDTH
RANKS = (2, 1)


def keep_step(folder, number, step):
    """Merges weigh tokens, so the words of a much slower learner would hardly count."""
    (folder / f"step-{number}-{step}").touch()
    until(lambda: (folder / f"step-{1 - number}-{step}").exists() or (folder / "ended").exists())


def learn(folder, address, number):
    """Train on every second word, so that only merges can teach the others."""
    control.begin_rank(RANKS[number], "cpu")
    model = mlp("cpu")
    if RANKS[number] > 1:
        mesh = dist.init_device_mesh("cpu", (RANKS[number],), mesh_dim_names=("tp",))
        plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
        parallel.parallelize_module(model, mesh, plan)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    with Learner(model, optimizer, max_steps=200, syncer=address, learner=number) as learner:
        while not learner.done:
            keep_step(folder, number, learner.own_steps)
            cross_entropy(model(WORDS[number::2]), NEXT[number::2]).backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.05)  # as a real step leaves the syncer time to merge
            learner.step(WIDTH // 2)
        (folder / "ended").touch()
    return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))


def both(folder, address):
    processes = []
    for number, ranks in enumerate(RANKS):
        own = folder / str(number)
        own.mkdir()
        (own / "call").write_bytes(pickle.dumps((learn, (folder, address, number), {})))
        port = free_pair("127.0.0.1")
        processes += [start_rank(rank, ranks, port, own) for rank in range(ranks)]
    statuses = [os.waitpid(process, 0)[1] for process in processes]
    assert not any(statuses), [log.read_text() for log in folder.glob("*/rank-*")]


def test_both_end_with_one_model_that_knows_the_data_of_each(cpus, tmp_path):
    config = SyncerConfig.load({"learners": 2, "algorithm": {"preset": "auto"}})
    run_over_sockets(tmp_path / "run", config, lambda address: cpus.run(both, tmp_path, address))
    first, *others = (pickle.loads(file.read_bytes()) for file in tmp_path.glob("*/result-*"))
    torch.testing.assert_close(others, [first] * 2, rtol=0, atol=0)
    model = mlp("cpu")
    model.load_state_dict(first)
    assert (model(WORDS).argmax(1) == NEXT).float().mean() > 0.9  # one learner alone has 0.5
