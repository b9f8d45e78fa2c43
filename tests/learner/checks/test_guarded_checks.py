"""What a learner only looks at may be of any kind: the training is as it would be without."""

import dataclasses
from typing import Any, ClassVar

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

from dd_lightning.learner.checks import guard, last_weights, set_by_script, unsaved
from dd_lightning.learner.counting import TokenCounter
from dd_lightning.learner.learner import Learner
from dd_lightning.learner.loaders import length_of
from dd_lightning.protocol.config import SyncerConfig
from tests.memory_syncer import memory_syncers
from tests.support.loops import ADDRESS

pytestmark = [pytest.mark.unit, pytest.mark.filterwarnings("ignore:no token count")]
X, STEPS = torch.ones(4, 3), 6


@dataclasses.dataclass
class Record:
    kind: ClassVar[str]
    later: Any = dataclasses.field(init=False, repr=False)
    x: Any


class Lazy(dict):
    def values(self):
        raise OSError("the file is closed")


class Unsized(Dataset):
    def __getitem__(self, index):
        return X[0]


class Moody(list):
    def __len__(self):
        raise RuntimeError("not set up")

    sampler = property(__len__)


def circular():
    (batch := []).append(batch)
    return batch


def fail(*_):
    raise KeyError("odd")


@pytest.fixture
def train(monkeypatch):
    def train(batch=X, loader=None):
        optimizer = torch.optim.SGD((model := torch.nn.Linear(3, 1)).parameters())
        with Learner(model, optimizer, max_steps=STEPS, syncer=ADDRESS, learner=1) as learner:
            learner.prepare(loader)
            learner.data_report.close()  # as under a Trainer, which shows its batches
            learner.data_report._hook = None
            while not learner.done:
                optimizer.zero_grad()
                optimizer.step(lambda: model(X).sum().backward())
                learner.step(batch=batch)
        return running.events("merge")[-1]["tokens_merged"]

    monkeypatch.setattr(guard, "_failed", set())
    algorithm = {"preset": "auto", "min_learners": 1, "quorum": 1}
    with memory_syncers(monkeypatch) as start:
        config = {"learners": 2, "algorithm": algorithm, "timeouts": {"start": 0.01}}
        running = start(SyncerConfig.load(config))
        yield train


@pytest.mark.parametrize(
    ("batch", "tokens", "failures"), [(Record(X), 4, 0), (Lazy(), 1, 2), (circular(), 1, 2)]
)
def test_any_batch_is_trained_on(train, caplog, batch, tokens, failures):
    assert train(batch) == tokens * STEPS
    assert caplog.text.count("could not be checked") == failures


@pytest.mark.parametrize(
    ("make", "failures"), [(lambda: DataLoader(Subset(Unsized(), range(9))), 0), (Moody, 2)]
)
def test_any_loader_is_trained_on(train, caplog, make, failures):
    assert train(loader=make()) == 4 * STEPS
    assert caplog.text.count("could not be checked") == failures


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (set_by_script.FirstPass, "_samples"),
        (set_by_script.FirstPass, "_compare"),
        (set_by_script.NoGradient, "_look_for_gradients"),
        (last_weights.Trail, "after_merges"),
        (last_weights.Trail, "_is_replaced"),
        (last_weights.Uploaded, "_sample"),
        (unsaved.Unsaved, "_buffers"),
    ],
)
def test_a_check_that_fails_is_named_once_and_costs_no_work(
    train, caplog, monkeypatch, owner, name
):
    monkeypatch.setattr(owner, name, fail)
    assert train() == 4 * STEPS
    assert caplog.text.count("could not be checked") == 1


def test_counting_a_loaders_batches_draws_no_random_numbers():
    class Buckets:
        def __len__(self):
            return len(torch.randperm(5))

    before = torch.get_rng_state()
    assert length_of(Buckets()) == 5 and torch.equal(before, torch.get_rng_state())


@pytest.mark.parametrize("mask", [[1.0, 1.0, 0.0], [0.0, 0.0, -torch.inf], [0.5, 0.25, 0.0]])
def test_a_mask_of_floats_gives_a_whole_number_of_tokens(mask):
    assert TokenCounter(None, None)({"attention_mask": torch.tensor([mask])}) == 2
