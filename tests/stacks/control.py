"""Trains a stack twice: as a learner, and alone with the outer step applied by hand."""

import contextlib
import importlib.util
import os

import pytest
import torch
import torch.distributed as dist

from dd_lightning.learner.shards import local_part
from dd_lightning.learner.transfers import StateCopies
from dd_lightning.protocol.config import SyncerConfig
from tests.gpu.learners import ADDRESS
from tests.memory_syncer import memory_syncers

SYNC_EVERY, STEPS = 2, 5
# At each merge the global weights go half of the way that the learner has gone.
HALFWAY = {"preset": "diloco", "sync_every": SYNC_EVERY, "outer": {"lr": 0.5, "momentum": 0.0}}


def need(*packages):
    """Skip without these packages. They are imported only in the ranks, which takes long."""
    for name in packages:
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"needs {name}, which `make test-stacks` installs")


def begin_rank(ranks, device):
    """Give this process the variables of torchrun, and a process group."""
    rank = os.environ.setdefault("LOCAL_RANK", "0")
    os.environ.update(RANK=rank, WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
    os.environ.update(MASTER_ADDR="127.0.0.1", HF_HUB_OFFLINE="1", HF_HOME=os.path.abspath("hf"))
    os.environ.setdefault("MASTER_PORT", "0")
    if device == "cuda":
        torch.cuda.set_device(int(rank))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")


@contextlib.contextmanager
def syncer():
    with pytest.MonkeyPatch.context() as patch, memory_syncers(patch) as start:
        patch.setenv("DD_SYNCER", ADDRESS)
        yield start(SyncerConfig.load({"algorithm": HALFWAY, "learners": 1}))


class Weights:
    """Records this rank's trained weights after each step. In a control it also merges them."""

    def __init__(self, model, is_learner):
        self._trained = [one for one in model.parameters() if one.requires_grad]
        self._is_learner, self.steps = is_learner, []
        self._theta = [one.clone() for one in self._local()]

    def _local(self):
        shards = (getattr(one, "_local_tensor", one) for one in self._trained)
        return [getattr(one, "_tensor", one).detach() for one in shards]  # inside float8's wrapper

    def after_step(self):
        if not self._is_learner and (len(self.steps) + 1) % SYNC_EVERY == 0:
            for theta, own in zip(self._theta, self._local(), strict=True):
                own.copy_(theta.sub_(0.5 * (theta - own)))
        self.steps.append(torch.cat([one.cpu().flatten() for one in self._local()]))


def check_donation(learner):
    """Put the ranks' optimizer state together as a donor does, and take it over as a joiner."""
    state, group, copies = learner._inner, learner.group, StateCopies()
    before = [dict(one.state) for one in learner.optimizers]
    assert state.description and all(before)
    if group.leads:
        with group.section(lambda: (0, 0)):
            for entry in state.copy_slices(copies):
                state.stage(entry, bytearray(state.whole(entry)))
            state.commit()
    else:
        group.follow(lambda order: state.follow(order, copies))
    for optimizer, old in zip(learner.optimizers, before, strict=True):
        for parameter, entries in old.items():
            for key, value in entries.items():
                new = optimizer.state[parameter][key]
                assert new is not value and torch.equal(local_part(new), local_part(value))


def compare(train, ranks, device):
    """Run `train(device, is_learner)`, which returns its `Weights`, both ways. Return the tape."""
    begin_rank(ranks, device)
    expected = train(device, False).steps
    with syncer() as running:
        found = train(device, True).steps
    assert len(found) == STEPS and not torch.equal(found[0], found[-1])
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    return running.tape
