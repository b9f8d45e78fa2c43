"""Learners read different shards of a webdataset, and other streams are compared by samples."""

import inspect
import itertools
import random

import pytest
import torch
import webdataset as wds
from torch.utils.data import DataLoader

from dd_lightning.learner.data.drawn import DrawnSamples
from dd_lightning.learner.data.position import DataPosition
from dd_lightning.learner.data.sharding import DataSlot, is_shard
from dd_lightning.learner.data.tar_shards import dealt
from dd_lightning.learner.data.watched import watch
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
def test_unequal_learners_read_only_their_fixed_parts(urls, monkeypatch, kind):
    for index, ranks in enumerate((1, 2, 4)):

        def divided(index=index):
            part = DataSlot(index, 3).shard(DataLoader(whole := FINITE[kind](urls), None))
            assert is_shard(part) and not is_shard(whole)
            return part

        own = list(range(index, SHARDS, 3))
        assert sorted(of_ranks(monkeypatch, ranks, divided)) == own


def dealt_to(stream, index, count):
    """Return the loader of a learner whose syncer is silent, which therefore reads its own part."""
    loader, reading = dealt(stream, DataSlot(index, count), count)
    watch(loader, reading)
    reading.position = DataPosition()

    def samples():
        for sample in loader:
            reading.position.saw()
            yield sample

    return samples


@pytest.mark.parametrize("kind", FINITE)
def test_dealt_shards_are_read_once_in_each_pass(urls, kind):
    learners = [dealt_to(DataLoader(FINITE[kind](urls), None), index, 3) for index in range(3)]
    passes = [[sample for samples in learners for sample in samples()] for _ in range(2)]
    assert sorted(passes[0]) == sorted(passes[1]) == list(range(SHARDS))
    assert (passes[0] == passes[1]) == (kind == "in order")


def test_short_epochs_go_on_with_the_next_shards_also_in_workers_that_end(urls):
    stream = fluent(urls, shardshuffle=False).with_epoch(12)
    samples = dealt_to(DataLoader(stream, None, num_workers=1), 1, 3)
    assert [*samples(), *samples()] == list(range(1, SHARDS, 3))


@pytest.mark.filterwarnings("ignore:.*with_length")
def test_shards_that_are_drawn_without_end(urls):
    def stream():
        return staged(wds.ResampledShards(urls, deterministic=True)).with_epoch(8).with_length(8)

    for index in range(2):
        part = DataSlot(index, 2).shard(stream())
        assert [one % 2 for one in part] == [index] * len(part)


@pytest.mark.parametrize("kind", ["in order", "loader"])
def test_a_slice_keeps_its_samples(urls, caplog, kind):
    def loader():
        stream = fluent(urls, shardshuffle=False)
        stream = wds.WebLoader(stream, batch_size=None) if kind == "loader" else stream
        return DataLoader(stream.compose(wds.slice(16)), None)

    assert dealt(loader(), DataSlot(1, 2), 2) is None
    assert list(DataSlot(1, 2).shard(loader())) == list(range(1, 16, 2))
    assert "its `slice`" in caplog.text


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


def test_a_stage_that_chooses_shards_keeps_its_choice(urls):
    stream = staged(wds.SimpleShardList(urls), lambda shards: list(shards)[:20])
    assert dealt(stream, DataSlot(1, 2), 2) is None


def with_negatives(keys):
    return (signed for key in keys for signed in (key, -key))


def test_a_mix_loses_no_shard_where_one_source_has_too_few_for_the_workers(urls):
    def part(index):
        sources = [fluent(urls[:4], shardshuffle=False), fluent(urls[4:6], shardshuffle=False)]
        sources[1] = sources[1].compose(with_negatives)
        loader = DataLoader(wds.RoundRobin(sources), None, num_workers=2)
        return list(DataSlot(index, 2).shard(loader))

    assert sorted(part(0) + part(1)) == [-5, -4, 0, 1, 2, 3, 4, 5]
