"""A script that resumes with accelerate's `skip_first_batches` reads what an unbroken one reads."""

import itertools

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from dd_lightning.learner.learner import Learner
from tests.learner.data.test_going_on import BATCHES, LOADERS, ROWS, SIZE, cycle, seeded, train
from tests.learner.data.test_going_on import new_run as new_run
from tests.learner.data.test_going_on import pytestmark as pytestmark
from tests.support.loops import ADDRESS


@pytest.fixture
def loaders():
    from accelerate import data_loader

    return data_loader


def skipping(loaders, count, lengths):
    def read(loader):
        rest = loaders.skip_first_batches(loader, count)
        lengths.extend([len(loader), len(rest), 0])
        for batch in rest:
            lengths[-1] += 1
            yield batch
        yield from cycle(loader)

    return read


def batch_sampler():
    return BatchSampler(RandomSampler(ROWS), SIZE, drop_last=False)


KINDS = {
    "shuffled": lambda _: LOADERS["shuffled"](),
    "in order": lambda _: LOADERS["in order"](),
    "accelerate's": lambda loaders: loaders.DataLoaderShard(
        ROWS, batch_size=SIZE, shuffle=True, generator=seeded()
    ),
    "batch sampler": lambda _: DataLoader(torch.tensor(ROWS), batch_sampler=batch_sampler()),
}


@pytest.mark.parametrize("options", [{}, {"max_steps": 999}], ids=["divided", "whole"])
@pytest.mark.parametrize("saves_at", [3, 10, 13])
@pytest.mark.parametrize("kind", KINDS)
def test_the_rest_of_the_epoch_is_that_of_an_unbroken_run(
    new_run, loaders, kind, saves_at, options
):
    def make():
        return KINDS[kind](loaders)

    epoch = BATCHES if options else BATCHES // 2
    skipped = saves_at % epoch
    new_run()
    twin = train(make, saves_at + 15, **options)
    new_run()
    disk, lengths = {}, []
    batches = train(make, saves_at, disk, saves_at, **options)
    batches += train(make, 15, disk, read=skipping(loaders, skipped, lengths), **options)
    assert batches == twin
    assert lengths == [epoch, epoch - skipped, epoch - skipped]


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_second_restart_in_the_same_epoch_loses_no_sample(new_run, loaders, workers):
    def make():
        return loaders.DataLoaderShard(ROWS, batch_size=1, shuffle=True, num_workers=workers)

    new_run()
    twin = train(make, 30)
    new_run()
    disk = {}
    batches = train(make, 3, disk, 3)
    batches += train(make, 5, disk, 5, read=skipping(loaders, 3, []))
    batches += train(make, 22, disk, read=skipping(loaders, 8, []))
    assert batches == twin


def test_a_sampler_of_the_script_may_have_an_attribute_skip_batches(new_run):
    sampler = batch_sampler()
    sampler.skip_batches = 0
    new_run()
    model = torch.nn.Linear(1, 1)
    with Learner(model, torch.optim.SGD(model.parameters()), syncer=ADDRESS) as learner:
        first = learner.prepare(LOADERS["shuffled"]())
        assert len(learner.prepare(DataLoader(ROWS, batch_sampler=sampler))) == len(first)


def test_an_ordered_loader_goes_on_at_the_batch_that_the_script_counts(new_run, loaders):
    new_run()
    disk = {}
    train(LOADERS["in order"], 7, disk, saves_at=3, max_steps=999)
    after = train(LOADERS["in order"], 12, disk, read=skipping(loaders, 3, []), max_steps=999)
    plain = itertools.islice(skipping(loaders, 3, [])(LOADERS["in order"]()), 12)
    assert after == [batch.tolist() for batch in plain]
