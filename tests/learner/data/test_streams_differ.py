"""Learners read different shards of a webdataset, and other streams are compared by samples."""

import inspect
import itertools
import os
import pickle
import random

import pytest
import torch
import webdataset as wds
from torch.utils.data import DataLoader

from dd_lightning.learner.data.drawn import DrawnSamples
from dd_lightning.learner.data.order import DataOrder
from dd_lightning.learner.data.randomness import RandomStreams
from dd_lightning.learner.data.sharding import DataSlot, is_shard
from dd_lightning.learner.data.tar_shards import stagger
from dd_lightning.learner.options import Options
from dd_lightning.protocol.data.data_comparison import repeated_share

pytestmark = [pytest.mark.unit, pytest.mark.filterwarnings("ignore::ResourceWarning")]
SHARDS = 24
# The lowest version of webdataset takes no seed.
SEED = {"seed": 1} if "seed" in inspect.signature(wds.WebDataset).parameters else {}


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shards")
    for number in range(SHARDS):
        with wds.TarWriter(f"{folder}/{number:02}.tar") as writer:
            writer.write({"__key__": str(number), "txt": ""})
            # The lowest webdataset fails if a shard of one sample is drawn twice in a row.
            writer.write({"__key__": "dropped", "txt": ""})
    return sorted(map(str, folder.iterdir()))


def key(sample):
    return None if sample["__key__"] == "dropped" else int(sample["__key__"])


def fluent(urls, **options):
    return wds.WebDataset(urls, nodesplitter=wds.split_by_node, **options).map(key)


def staged(source, *stages):
    return wds.DataPipeline(source, *stages, wds.tarfile_to_samples(), wds.map(key))


FINITE = {
    "in order": lambda urls: fluent(urls, shardshuffle=False),
    "shuffled": lambda urls: fluent(urls, shardshuffle=100),
    "seeded": lambda urls: staged(wds.SimpleShardList(urls), wds.detshuffle(), wds.split_by_node),
    "loader": lambda urls: wds.WebLoader(fluent(urls, shardshuffle=9, **SEED), batch_size=None),
    "mix": lambda urls: wds.RoundRobin(
        [fluent(one, shardshuffle=9) for one in (urls[:12], urls[12:])]
    ),
}


def of_ranks(monkeypatch, ranks, make):
    """Return the samples of a learner, step by step."""
    monkeypatch.setenv("WORLD_SIZE", str(ranks))
    each = []
    for rank in range(ranks):
        monkeypatch.setenv("RANK", str(rank))
        each.append(list(make()))
    return list(itertools.chain(*zip(*each, strict=True)))


@pytest.mark.parametrize("kind", FINITE)
def test_unequal_learners_begin_with_their_parts_or_read_only_those(urls, monkeypatch, kind):
    for index, ranks in enumerate((1, 2, 4)):

        def staggered(index=index, ranks=ranks):
            stream = FINITE[kind](urls)
            assert stagger(stream, index, 3, ranks)
            return stream

        def divided(index=index):
            part = DataSlot(index, 3).shard(DataLoader(whole := FINITE[kind](urls), None))
            assert is_shard(part) and not is_shard(whole)
            return part

        seen, own = of_ranks(monkeypatch, ranks, staggered), list(range(index, SHARDS, 3))
        assert sorted(seen) == list(range(SHARDS)) and sorted(seen[:8]) == own
        assert sorted(of_ranks(monkeypatch, ranks, divided)) == own


def test_short_epochs_come_to_all_parts_also_in_workers_that_end(urls):
    stagger(stream := fluent(urls, shardshuffle=False).with_epoch(4), 1, 3, 1)
    loader = DataLoader(stream, None, num_workers=1)
    assert [{one % 3 for one in loader} for _ in range(3)] == [{1}, {2}, {0}]
    assert len(list(pickle.loads(pickle.dumps(stream)))) == 4


@pytest.mark.filterwarnings("ignore:.*with_length")
def test_shards_that_are_drawn_without_end(urls):
    def stream():
        return staged(wds.ResampledShards(urls, deterministic=True)).with_epoch(8).with_length(8)

    for index in range(2):
        stagger(whole := stream(), index, 2, 1)
        part = DataSlot(index, 2).shard(stream())
        assert [one % 2 for one in part] == [index] * len(part) == [one % 2 for one in whole][:4]


@pytest.mark.parametrize("kind", ["in order", "loader"])
def test_a_slice_keeps_its_samples(urls, caplog, kind):
    def loader():
        stream = fluent(urls, shardshuffle=False)
        stream = wds.WebLoader(stream, batch_size=None) if kind == "loader" else stream
        return DataLoader(stream.compose(wds.slice(16)), None)

    assert not stagger(whole := loader(), 1, 2, 1)
    assert list(whole) == list(range(16)) and "its `slice`" in caplog.text
    assert list(DataSlot(1, 2).shard(loader())) == list(range(1, 16, 2))


def test_a_slice_of_resampled_shards_is_dealt(urls):
    stream = fluent(urls, shardshuffle=False, resampled=True).slice(8)
    assert {one % 2 for one in DataSlot(1, 2).shard(stream)} == {1}


def is_warned(first, second, is_part=False):
    """Whether two orders of samples, with a label and an augmented tensor, count as the same."""
    texts = torch.randint(50_000, (20_000, 8), generator=torch.Generator().manual_seed(0))
    sketches = []
    for rows, size in ((first, 32), (second, 100)):
        drawn = DrawnSamples()
        for at in torch.arange(len(rows := torch.tensor(rows))).split(size):
            drawn.add([torch.randn(len(at), 3), rows[at] % 10, at, texts[rows[at]]])
        sketches.append({(one.doublings, one.field): one.drawn for one in drawn.take(is_part)})
    ours, theirs = sketches
    return any(repeated_share(ours[at], theirs[at], is_part) for at in ours.keys() & theirs)


def buffered(size, seed, length=4096, first=0):
    shuffle = wds.shuffle(size, size, rng=random.Random(seed))
    return list(shuffle(iter(range(first, first + 9000))))[:length]


@pytest.mark.parametrize("size", [1, 100, 1000])
def test_one_order_is_found_behind_shuffle_buffers(size):
    assert is_warned(buffered(size, 0), buffered(size, 1))
    assert not is_warned(buffered(size, 0), buffered(size, 1, first=9000))


def test_parts_of_unequal_orders_are_found_to_overlap():
    assert is_warned(buffered(100, 0)[::2], buffered(100, 1)[1::2], is_part=True)
    assert not is_warned(buffered(100, 0)[::2], buffered(100, 0)[1::2], is_part=True)


@pytest.mark.parametrize("rows", [50, 120, 256, 1000, 1500])
def test_independent_orders_of_a_small_data_set_are_not_warned_of(rows):
    rng = random.Random(rows)
    orders = [[row for _ in range(3) for row in rng.sample(range(rows), rows)] for _ in range(2)]
    assert not is_warned(*orders)


@pytest.mark.parametrize("shards", [3, 4])
def test_too_few_shards_to_keep_the_learners_apart_are_named(urls, caplog, shards):
    stagger(DataLoader(fluent(urls[:shards], shardshuffle=False), num_workers=2), 0, 2, 1)
    assert ("Write at least 4 shards" in caplog.text) == (shards == 3)


def by_rank(shards):
    return itertools.islice(shards, int(os.environ["RANK"]), None, int(os.environ["WORLD_SIZE"]))


@pytest.mark.parametrize(("learners", "ranks"), [(2, 2), (2, 4), (3, 2), (4, 2)])
def test_a_splitter_is_known_by_what_it_does(urls, monkeypatch, learners, ranks):
    def staggered(splitter):
        stream = staged(wds.SimpleShardList(urls), splitter)
        assert stagger(stream, 1, learners, ranks)
        return stream

    seen = of_ranks(monkeypatch, ranks, lambda: staggered(by_rank))
    assert seen == of_ranks(monkeypatch, ranks, lambda: staggered(wds.split_by_node))
    assert seen[: SHARDS // learners] == list(range(1, SHARDS, learners))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("chosen", [slice(20), slice(1, None, 2)])
def test_a_stage_that_chooses_shards_keeps_its_choice(urls, monkeypatch, chosen, ranks):
    def staggered():
        stream = staged(wds.SimpleShardList(urls), lambda shards: list(shards)[chosen], by_rank)
        stagger(stream, 1, 2, ranks)
        return stream

    assert sorted(of_ranks(monkeypatch, ranks, staggered)) == list(range(SHARDS))[chosen]


@pytest.mark.parametrize("own_order", ["auto", True, False])
def test_a_fixed_order_of_shards_is_kept_on_request_and_never_lost_silently(urls, own_order):
    stream = fluent(urls, shardshuffle=False)
    order = DataOrder(Options.of(own_order=own_order))
    order.apply(stream, RandomStreams(), DataSlot(0, 2), 2, 1)
    assert (list(stream) == list(range(SHARDS))) == (not own_order)
    assert ("own_order=False" in order.warning(True, True)) == (own_order == "auto")


def test_a_mix_loses_no_shard_where_one_source_has_too_few_for_the_workers(urls):
    def part(index):
        sources = [fluent(urls[:4], shardshuffle=False), fluent(urls[4:6], shardshuffle=False)]
        sources[1] = sources[1].compose(lambda keys: (one for key in keys for one in (key, -key)))
        loader = DataLoader(wds.RoundRobin(sources), None, num_workers=2)
        return list(DataSlot(index, 2).shard(loader))

    assert sorted(part(0) + part(1)) == [-5, -4, 0, 1, 2, 3, 4, 5]
