"""Deals the shards of a webdataset pipeline to the learners. It does not import webdataset.

`dealt` puts the shards that the syncer deals in place of the pipeline's own. `divide` makes fixed
parts: of M parts, each has every M-th shard in the order of their names.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from dd_lightning.learner.data.dealt import deck_of
from dd_lightning.learner.data.passes import Begin, Pass, Reading
from dd_lightning.learner.data.randomness import mixed
from dd_lightning.learner.group import own_rank
from dd_lightning.learner.wrappers import copy_with
from dd_lightning.protocol.data.hands import equal_parts, within_parts
from dd_lightning.protocol.data.leases import Draw

log = logging.getLogger(__name__)

SPLITTERS = ("split_by_node", "split_by_worker", "single_node_only")
OPENERS = ("StreamingOpen", "FileCache", "url_opener", "tarfile")  # in the names of stages
PLANNED = 8192  # counts of a hand, in the ring from which the workers take their shards
SEEN_BYTES = 1 << 14  # of a shard, by which learners tell whether they have the same
ENDLESS = 2**60
MOST_WORKERS = 256  # of one loader
BY_SAMPLES = (
    'data="shard" cannot deal %d shards to %d learners of %d ranks with %d loader workers each, so '
    "every learner reads them all and keeps a part of the samples. These parts are disjoint only "
    "if all shuffles have a seed, and all sites have as many ranks and workers. Better, write a "
    "multiple of %d shards"
)
SLICED = (
    "the shards of this webdataset are not dealt to the learners, because its `slice` would then "
    'keep other samples, perhaps held-out ones. Under data="shard" the samples are divided '
    "instead, into parts that are disjoint only if all shuffles have a seed. Better, hold out "
    "whole shards, and set the length of an epoch by `with_epoch`"
)
Shard = dict[str, Any]


class OwnPart:
    """A stage that drops the shards of the other learners."""

    def __init__(self, urls: list[str], index: int, count: int) -> None:
        self._index = index
        self._count = count
        self._parts = {url: number % count for number, url in enumerate(sorted(set(urls)))}

    def __call__(self, shards: Iterable[Shard]) -> Iterator[Shard]:
        for shard in shards:
            if self._parts.get(shard["url"], mixed(0, shard["url"]) % self._count) == self._index:
                yield shard


class NextShards:
    """A stage that yields a reader's share of a hand, and ignores the shards that it is given.

    It runs in the loader's workers, so it shares these numbers with the training process:

    Attributes:
        plan: the shard of each count of the hand, as a ring.
        span: the counts at which the pass begins and ends. Without any, the stage does nothing.
        taken: the shards that each worker has opened in the pass, and then the furthest count.
    """

    def __init__(self, urls: list[str], rank: int, ranks: int) -> None:
        self.urls = urls
        self.rank = rank
        self.ranks = ranks
        shared = (
            torch.zeros(size, dtype=torch.int64, device="cpu")
            for size in (PLANNED, 2, (2, MOST_WORKERS))
        )
        self.plan, self.span, self.taken = (numbers.share_memory_() for numbers in shared)

    def __call__(self, shards: Iterable[Shard]) -> Iterator[Shard]:
        start, stop = self.span.tolist()
        if start == stop:
            yield from shards
            return
        info = get_worker_info()
        worker, workers = (info.id, info.num_workers) if info else (0, 1)
        opened, furthest = self.taken
        while (row := start + (int(opened[worker]) * workers + worker) * self.ranks) < stop:
            opened[worker] += 1
            furthest[worker] = row + self.ranks
            yield {"url": self.urls[int(self.plan[(row + self.rank) % PLANNED])]}


class DealtShards(Reading):
    """Keeps the `NextShards` of a loader supplied. A shard counts as read once it is opened."""

    description = "the shards that the syncer deals, so that no two learners read one in a pass"

    def __init__(self, slot: Any, learners: int, is_endless: bool) -> None:
        super().__init__()
        self.learners = learners
        self._slot = slot
        self._is_endless = is_endless
        self._stages: list[tuple[NextShards, bool]] = []  # each with whether it shuffles
        self._planned: dict[int, tuple[int, int]] = {}  # each draw's count and changes by then

    def add(self, pipeline: Any, workers: int) -> list[Any]:
        """Return a pipeline's stages, with one more that this reading supplies."""
        stages = list(pipeline.pipeline)
        shuffles = _shuffles_shards(stages)
        urls = _urls(pipeline)
        urls = sorted(urls, key=os.path.basename) if shuffles else urls
        is_split = _is_resampled(pipeline) or _places(stages, ("split_by_node",))
        stage = NextShards(urls, *(own_rank() if is_split else (0, 1)))
        seen = [shuffles, _beginning(urls[0]), *map(os.path.basename, urls)]
        deck = deck_of(seen, equal_parts(len(urls), self._slot.count), False, "shards")
        draw = Draw(deck, self._slot.index, 0)
        draw.prefetch = stage.ranks * workers
        self.draws.append(draw)
        self._stages.append((stage, shuffles))
        stages.insert(_opened_at(stages), stage)
        for place in reversed(_places(stages, ("check_empty",))):  # a worker may get no shard
            del stages[place]
        return stages

    def batches(self, loader: Any, begin: Begin) -> Iterator[Any]:
        for stage, _ in self._stages:
            stage.span.zero_()
        return super().batches(loader, begin)

    def open(self, loader: Any, begin: Begin, current: Pass) -> Iterator[Any]:
        for index, (stage, _) in enumerate(self._stages):
            start = -(-self.draws[index].seen // stage.ranks) * stage.ranks
            count = -(-len(stage.urls) // (self.learners * stage.ranks)) * stage.ranks
            stage.span[0] = start
            stage.span[1] = ENDLESS if self._is_endless else start + count
            stage.taken.zero_()
            self._plan(index)
        return begin()

    def saw(self, current: Pass) -> None:
        super().saw(current)
        for index, (stage, _) in enumerate(self._stages):
            draw = self.draws[index]
            draw.seen = max(draw.seen, int(stage.taken[1].max()))
            draw.places(draw.seen, draw.seen)

    def before_batch(self) -> None:
        for index in range(len(self._stages)):
            self._plan(index)

    def _plan(self, index: int) -> None:
        """Write the next shards of a hand into the ring, unless they are there."""
        draw = self.draws[index]
        if self._planned.get(index) == (draw.seen, draw.changes):
            return
        self._planned[index] = (draw.seen, draw.changes)
        stage, shuffles = self._stages[index]
        draw.places(draw.seen, draw.seen)
        ranges = draw.hand.copy().places(draw.seen, draw.seen + 256 + 2 * draw.prefetch)
        shards: list[int] = []
        for number, part, places in within_parts(ranges, draw.deck.borders):
            order = _order(len(stage.urls), self._slot.seed + number if shuffles else None)
            shards += order[part :: len(draw.deck.parts)][places.start : places.stop]
        counts = torch.arange(draw.seen, draw.seen + len(shards), device="cpu")
        stage.plan[counts % PLANNED] = torch.tensor(shards, device="cpu")


@functools.lru_cache(maxsize=4)
def _order(count: int, seed: int | None) -> list[int]:
    order = np.arange(count) if seed is None else np.random.default_rng(seed).permutation(count)
    return list(order.tolist())


def _beginning(url: str) -> bytes | str:
    """Return what tells a shard from another site's of the same name."""
    path = url.removeprefix("file:")
    if not os.path.isfile(path):
        return url.partition("?")[0]
    with open(path, "rb") as file:
        return file.read(SEEN_BYTES)


def dealt(data: Any, slot: Any, learners: int) -> tuple[Any, Reading] | None:
    """Return a copy of a loader that reads the shards that the syncer deals, and its reading.

    The result is None for other data, and if a slice or a stage of the script's chooses shards.

    Args:
        slot: the learner's `DataSlot`.
        learners: among how many an epoch is divided.
    """
    found = [pipeline.pipeline for pipeline, _ in _pipelines(data)]
    if not found or _is_sliced(data):
        return None
    for stages in found:
        known = _places(stages, (*SPLITTERS, "shuffle"))
        if hasattr(stages[0], "sources") or not set(range(1, _opened_at(stages))) <= set(known):
            return None
    reading = DealtShards(slot, learners, _repeats(data))
    part = _divided(data, reading.add, learners)
    return None if part is None else (part, reading)


def _repeats(data: Any) -> bool:
    """Return whether a pass over the data may go on beyond its last shard."""
    repeats = is_pipeline(data) and (data.repetitions != 1 or _is_resampled(data))
    return repeats or any(map(_repeats, _inside(data)[1]))


def _is_resampled(pipeline: Any) -> bool:
    return hasattr(pipeline.pipeline[0], "nshards")


def _shuffles_shards(stages: list[Any]) -> bool:
    if getattr(stages[0], "seed", None) is not None or hasattr(stages[0], "nshards"):
        return True
    for place in _places(stages[: _opened_at(stages)], ("shuffle",)):
        # `shardshuffle=False` makes a stage too, with a buffer of that size.
        sizes = getattr(stages[place], "args", None) or [getattr(stages[place], "bufsize", True)]
        if sizes[0]:
            return True
    return False


def _opened_at(stages: list[Any]) -> int:
    """Return the place of the first stage that may take something else than shards' names."""
    return min(_places(stages, OPENERS), default=max(_places(stages, SPLITTERS), default=0) + 1)


def divide(data: Any, index: int, count: int, ranks: int, loader_workers: int) -> Any:
    """Return a copy of a loader or stream that opens only part `index` of `count` of its shards.

    The result is None for other data, for a slice, and if readers would run out of shards too soon.
    """
    if not (found := list(_pipelines(data, max(1, loader_workers)))):
        return None
    if _is_sliced(data):
        log.warning(SLICED)
        return None
    # A mix ends with its first source, so a worker must rest in all of them or in none.
    are_alike = len({len(set(_urls(pipeline))) for pipeline, _ in found}) == 1
    for pipeline, workers in found:
        shards = len(set(_urls(pipeline)))
        readers = count * ranks * workers
        is_dealt = not _is_resampled(pipeline)  # else each reader draws its own
        is_one_pass = pipeline.repetitions == 1
        divides_evenly = shards % (count * ranks) == 0
        is_uneven = ranks > 1 and is_one_pass and not divides_evenly
        # Workers without a shard may rest, so that sites with other numbers of them divide alike.
        may_rest = are_alike and is_one_pass and divides_evenly
        lacks_shards = shards < readers and not may_rest
        if shards < count or (is_dealt and (lacks_shards or is_uneven)):
            log.warning(BY_SAMPLES, shards, count, ranks, workers, readers)
            return None

    def with_own_part(pipeline: Any, workers: int) -> list[Any]:
        source, *stages = pipeline.pipeline
        return [source, OwnPart(_urls(pipeline), index, count), *stages]

    part = _divided(data, with_own_part, count)
    # webdataset's `check_empty` would fail in a worker that rests.
    for pipeline, workers in _pipelines(part, max(1, loader_workers)):
        if len(set(_urls(pipeline))) < count * ranks * workers:
            for place in reversed(_places(pipeline.pipeline, ("check_empty",))):
                del pipeline.pipeline[place]
    return part


def is_divided(data: Any) -> bool:
    """Return whether `divide` has made this loader or stream."""
    return any(
        isinstance(stage, OwnPart)
        for pipeline, _ in _pipelines(data)
        for stage in pipeline.pipeline
    )


def is_pipeline(data: Any) -> bool:
    """Return whether the object is a `DataPipeline`, as `WebDataset` and `WebLoader` are."""
    return isinstance(data, getattr(sys.modules.get("webdataset"), "DataPipeline", ()))


def _is_sliced(data: Any) -> bool:
    """Return whether samples are chosen by their position in shards that are not resampled."""
    if all(_is_resampled(pipeline) for pipeline, _ in _pipelines(data)):
        return False
    has_slice = is_pipeline(data) and bool(_places(data.pipeline, ("islice",)))
    return has_slice or any(map(_is_sliced, _inside(data)[1]))


def _divided(
    data: Any, stages_of: Callable[[Any, int], list[Any]], count: int, workers: int = 1
) -> Any:
    """Return a copy whose pipelines have other stages, and whose epochs are divided by `count`.

    The result is None if a source has no shards.
    """
    name, inner = _inside(data)
    workers = max(workers, getattr(data, "num_workers", 0))
    if _urls(data):
        inner = stages_of(data, workers)
    else:
        inner = [_divided(part, stages_of, count, workers) for part in inner]
        inner += data.pipeline[1:] if name == "pipeline" else []
    if not inner or any(part is None for part in inner):
        return None
    if name != "pipeline":
        return copy_with(data, **{name: inner if name == "datasets" else inner[0]}, _iterator=None)
    lengths = {key: vars(data).get(key, 0) for key in ("nsamples", "size")}  # of an epoch
    lengths = {key: -(-length // count) for key, length in lengths.items() if length > 0}
    return copy_with(data, pipeline=inner, **lengths)


def _pipelines(data: Any, workers: int = 1) -> Iterator[tuple[Any, int]]:
    """Yield the pipelines that begin with a list of shards, and how many workers read each."""
    if "webdataset" not in sys.modules:
        return
    if _urls(data):
        yield data, workers
        return
    for inner in _inside(data)[1]:
        yield from _pipelines(inner, max(workers, getattr(data, "num_workers", 0)))


def _inside(data: Any) -> tuple[str, list[Any]]:
    """Return the attribute and the streams that a loader, a pipeline or a mix reads."""
    if is_pipeline(data):
        return "pipeline", data.pipeline[:1]
    library = type(data).__module__.partition(".")[0]
    own = getattr(data, "__dict__", {})
    if library in ("torch", "webdataset", "accelerate") or isinstance(data, DataLoader):
        for name in ("base_dataloader", "dataset", "datasets"):
            if name in own and (name != "datasets" or isinstance(own[name], list | tuple)):
                return name, list(own[name]) if name == "datasets" else [own[name]]
    return "", []


def _urls(data: Any) -> list[str]:
    """Return the shards with which a pipeline begins, and none for any other object."""
    if not is_pipeline(data):
        return []
    sources = getattr(data.pipeline[0], "sources", data.pipeline[:1])  # several in a YAML file
    lists = (getattr(source, "urls", None) for source in sources)
    is_opened = _places(data.pipeline, OPENERS)  # else the source may yield samples itself
    if not (is_opened or type(data.pipeline[0]).__module__.startswith("webdataset.")):
        return []
    return [url for urls in lists if isinstance(urls, list) for url in urls]


def _function_of(stage: Any) -> Any:
    return getattr(stage, "f", getattr(stage, "func", stage))


def _places(stages: list[Any], words: tuple[str, ...]) -> list[int]:
    """Return the places of the stages after the source whose names have one of these words."""
    functions = map(_function_of, stages)
    names = (getattr(function, "__name__", type(function).__name__) for function in functions)
    return [at for at, name in enumerate(names) if at and any(word in name for word in words)]
