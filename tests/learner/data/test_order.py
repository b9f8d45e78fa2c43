"""A script's own sampler differs between learners, or divides its data, at any size of the run."""

import itertools
import random
import threading

import pytest
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler

from dd_lightning.learner.data.order import DataOrder
from dd_lightning.learner.data.randomness import RandomStreams
from dd_lightning.learner.data.sharding import DataSlot
from dd_lightning.learner.data.slots import SCRIPT
from dd_lightning.learner.options import Options

pytestmark = pytest.mark.unit
ROWS = list(range(240))


class Unsized:
    """A batch sampler that counts its own passes."""

    def __init__(self, size, index=0, count=1):
        self.seed = 7
        self.passes = 0
        self.size = size
        self.part = slice(index, None, count)

    def __iter__(self):
        self.passes += 1
        order = random.Random(self.seed + self.passes).sample(ROWS, len(ROWS))[self.part]
        return (order[at : at + self.size] for at in range(0, len(order), self.size))


class Sized(Unsized):
    def __len__(self):
        return len(ROWS[self.part]) // self.size


class Endless(Unsized):
    def __iter__(self):
        while True:
            yield from super().__iter__()


def drawn(sampler, index, learners, samples=240, **options):
    loader = DataLoader(ROWS, batch_sampler=sampler, collate_fn=list)
    streams = RandomStreams(loader_salt=str(index))
    DataOrder(Options.of(**options)).apply(loader, streams, DataSlot(index, learners), learners, 1)
    assert not sampler.passes
    return tuple(itertools.islice(itertools.chain.from_iterable(loader), samples))


class ThreePasses(Endless):
    def __len__(self):
        return 3 * len(ROWS[self.part]) // self.size

    def __iter__(self):
        return itertools.islice(super().__iter__(), len(self))


@pytest.mark.parametrize("kind", [Sized, Unsized, Endless, ThreePasses])
def test_whole_orders_differ_whether_or_not_the_slot_was_read(kind):
    for learners, size in itertools.product([2, 3, 4, 8], [1, 2, 3, 4, 8]):
        orders = set()
        for knows_slot, index in itertools.product([False, True], range(learners)):
            SCRIPT.knows_slot = knows_slot
            orders.add(drawn(kind(size), index, learners))
        assert len(orders) == learners
        assert all(sorted(order) == ROWS for order in orders)


@pytest.mark.parametrize("kind", [Sized, Unsized, Endless, ThreePasses])
@pytest.mark.parametrize("own_order", ["auto", False])
def test_parts_of_one_order_stay_disjoint(kind, own_order):
    SCRIPT.knows_slot = own_order == "auto"
    for learners, size in itertools.product([2, 3, 4], [1, 2, 4]):
        share = len(ROWS) // learners
        parts = [
            drawn(kind(size, index, learners), index, learners, share, own_order=own_order)
            for index in range(learners)
        ]
        assert sorted(itertools.chain(*parts)) == ROWS


def test_a_sampler_that_cannot_be_tried_is_warned_of():
    sampler = Sized(2)
    sampler.lock = threading.Lock()
    order = DataOrder(Options.of())
    order.apply(DataLoader(ROWS, batch_sampler=sampler), RandomStreams(), DataSlot(1, 2), 2, 1)
    assert "own_order=True" in order.warning(True, True)


def test_an_explicit_choice_wins_over_a_length_that_looks_like_a_share():
    SCRIPT.knows_slot = True
    first, second = (drawn(Sized(1, 0, 2), index, 2, own_order=True) for index in range(2))
    assert set(first) != set(second)


@pytest.mark.parametrize("knows_slot", [False, True])
@pytest.mark.parametrize("own_order", ["auto", False])
def test_only_an_option_ends_the_warning_of_an_undivided_stream(knows_slot, own_order):
    SCRIPT.knows_slot = knows_slot
    order = DataOrder(Options.of(own_order=own_order))
    order.apply(DataLoader(ChainDataset([])), RandomStreams(), DataSlot(1, 2), 2, 1)
    assert ("nobody is known" in order.warning(True, True)) == (own_order == "auto")


def test_the_start_line_says_that_a_sampler_over_all_learners_draws_a_part():
    order = DataOrder(Options.of())
    loader = DataLoader(ROWS, sampler=DistributedSampler(ROWS, 2, 1))
    order.apply(loader, RandomStreams(), DataSlot(1, 2), 2, 1)
    assert order.description(DataSlot(1, 2), False).startswith("the part")


class Repeating(Unsized):
    """Draws each sample three times, as repeated augmentation does."""

    def __len__(self):
        return len(ROWS[self.part])

    def __iter__(self):
        return (3 * batch for batch in super().__iter__())


def test_parts_with_repeated_samples_stay_disjoint():
    SCRIPT.knows_slot = True
    first, second = (set(drawn(Repeating(1, index, 2), index, 2, 360)) for index in range(2))
    assert sorted([*first, *second]) == ROWS


@pytest.mark.parametrize("knows_slot", [False, True])
@pytest.mark.parametrize("own_order", ["auto", True])
def test_a_loop_that_may_divide_its_batches_is_told_of_the_new_order(knows_slot, own_order):
    SCRIPT.knows_slot = knows_slot
    order = DataOrder(Options.of(own_order=own_order))
    order.apply(DataLoader(ROWS, batch_sampler=Sized(4)), RandomStreams(), DataSlot(1, 2), 2, 1)
    assert ("own_order=False" in order.warning(True, True)) == (knows_slot and own_order == "auto")


def test_trying_a_sampler_does_not_move_a_cursor_in_its_data_set():
    class Rows(list):
        cursor = 100

    class Resuming(Sized):
        def __iter__(self):
            yield from itertools.islice(super().__iter__(), self.rows.cursor, None)
            self.rows.cursor = 0

    sampler = Resuming(1, 0, 2)
    sampler.rows = Rows(ROWS)
    loader = DataLoader(sampler.rows, batch_sampler=sampler)
    DataOrder(Options.of()).apply(loader, RandomStreams(), DataSlot(0, 2), 2, 1)
    assert len(list(loader)) == 20


def test_trying_a_stage_does_not_use_up_its_counter():
    webdataset = pytest.importorskip("webdataset")
    left = {"to skip": 3}

    def resume(shards):
        yield from itertools.islice(shards, left.pop("to skip", 0), None)

    names = webdataset.SimpleShardList("{0..7}.tar")
    stream = webdataset.DataPipeline(names, resume, webdataset.split_by_worker)
    DataOrder(Options.of()).apply(stream, RandomStreams(), DataSlot(0, 2), 2, 1)
    assert len(list(stream)) == 5


def test_a_stage_that_is_a_method_is_tried_without_a_copy_of_the_model():
    webdataset = pytest.importorskip("webdataset")
    copies = []

    class Model:
        def __deepcopy__(self, memo):
            copies.append(self)

    class Data:
        def __init__(self):
            self.model = Model()
            self.to_skip = 3

        def resume(self, shards):
            skipped, self.to_skip = self.to_skip, 0
            yield from itertools.islice(shards, skipped, None)

    names = webdataset.SimpleShardList("{0..7}.tar")
    stream = webdataset.DataPipeline(names, Data().resume, webdataset.split_by_worker)
    DataOrder(Options.of()).apply(stream, RandomStreams(), DataSlot(0, 2), 2, 1)
    assert len(list(stream)) == 5 and not copies


def test_a_new_sampler_in_a_known_loader_gets_the_learners_seed():
    def second_epoch(index):
        order = DataOrder(Options.of())
        streams = RandomStreams(loader_salt=str(index))
        loader = DataLoader(ROWS, 4, collate_fn=list)
        for epoch in range(2):
            loader.batch_sampler.sampler = DistributedSampler(ROWS, 1, 0, seed=epoch)
            order.apply(loader, streams, DataSlot(index, 2), 2, 1)
        return list(loader)

    assert second_epoch(0) != second_epoch(1)


def test_a_whole_order_that_is_longer_than_the_trial_differs(monkeypatch):
    two_thirds = 2 * len(ROWS) // 3  # more than any division gives one learner
    monkeypatch.setattr("dd_lightning.learner.guesses.own_division.MOST_DRAWN", two_thirds)
    SCRIPT.knows_slot = True
    assert drawn(Sized(4), 0, 2) != drawn(Sized(4), 1, 2)


def test_parts_that_are_longer_than_the_trial_stay_disjoint(monkeypatch):
    half = len(ROWS) // 2
    monkeypatch.setattr("dd_lightning.learner.guesses.own_division.MOST_DRAWN", half - 20)
    SCRIPT.knows_slot = True
    first, second = (drawn(ThreePasses(4, index, 2), index, 2, half) for index in range(2))
    assert sorted(first + second) == ROWS
