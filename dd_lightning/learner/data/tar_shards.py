"""Deals the shards of a webdataset pipeline to the learners. It does not import webdataset.

Of M parts, each has every M-th shard in the order of their names, whatever a pipeline's seeds are.
"""

from __future__ import annotations

import copy
import itertools
import logging
import math
import random
import sys
from collections.abc import Iterable, Iterator
from types import CellType, FunctionType, MethodType
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.data.randomness import mixed
from dd_lightning.learner.wrappers import copy_with

log = logging.getLogger(__name__)

SPLITTERS = ("split_by_node", "split_by_worker", "single_node_only")
OPENERS = ("StreamingOpen", "FileCache", "url_opener", "tarfile")  # in the names of stages
PROBED = 32  # shards for each reader, with which a stage is tried
MOST_WORKERS = 256  # of one loader
BY_SAMPLES = (
    'data="shard" cannot deal %d shards to %d learners of %d ranks with %d loader workers each, so '
    "every learner reads them all and keeps a part of the samples. These parts are disjoint only "
    "if all shuffles have a seed, and all sites have as many ranks and workers. Better, write a "
    "multiple of %d shards"
)
TOO_FEW = (
    "%d shards are too few for %d learners of %d ranks with %d loader workers each, so learners "
    "that share them read them at the same time. Write at least %d shards, or use fewer workers"
)
SLICED = (
    "the shards of this webdataset are not dealt to the learners, because its `slice` would then "
    'keep other samples, perhaps held-out ones. Under data="shard" the samples are divided '
    "instead, into parts that are disjoint only if all shuffles have a seed. Better, hold out "
    "whole shards, and set the length of an epoch by `with_epoch`"
)
Shard = dict[str, Any]


class _Stage:
    """A stage of a pipeline that knows the part of each shard."""

    def __init__(self, urls: list[str], index: int, count: int) -> None:
        self.index = index
        self.count = count
        self._length = len(urls)
        self._parts = {url: number % count for number, url in enumerate(sorted(set(urls)))}

    def part(self, shard: Shard) -> int:
        url = shard["url"]
        return self._parts[url] if url in self._parts else mixed(0, url) % self.count

    def passes(self, shards: Iterable[Shard]) -> Iterator[list[Shard]]:
        """Cut the shards, which may be drawn without end, into lists as long as one pass."""
        rest = iter(shards)
        while found := list(itertools.islice(rest, self._length)):
            yield found


class OwnPart(_Stage):
    """Drops the shards of the other learners."""

    def __call__(self, shards: Iterable[Shard]) -> Iterator[Shard]:
        return (shard for shard in shards if self.part(shard) == self.index)


class ByParts(_Stage):
    """Stands before a stage that may deal the shards to ranks or workers in turn.

    If it does, the shards are sorted by their part, so that each reader gets some of every part.
    """

    def __init__(self, urls: list[str], index: int, count: int, following: Any, ranks: int) -> None:
        super().__init__(urls, index, count)
        self._following = following
        self._ranks = ranks

    def __call__(self, shards: Iterable[Shard]) -> Iterator[Shard]:
        readers = self._ranks * getattr(get_worker_info(), "num_workers", 1)
        is_dealt = _stride(self._following, readers) > 1
        for found in self.passes(shards):
            yield from sorted(found, key=self.part) if is_dealt else found


class OwnPartFirst(_Stage):
    """Begins with this learner's part. After a pass that was cut short, the next part begins."""

    def __init__(self, urls: list[str], index: int, count: int) -> None:
        super().__init__(urls, index, count)
        self._next: Any = torch.full((MOST_WORKERS,), index, dtype=torch.int64, device="cpu")
        self._next.share_memory_()  # a loader's workers live for one epoch
        self.parts_read: Any = torch.zeros((), dtype=torch.float64, device="cpu")  # by worker 0
        self.parts_read.share_memory_()

    def __call__(self, shards: Iterable[Shard]) -> Iterator[Shard]:
        worker = getattr(get_worker_info(), "id", 0) % MOST_WORKERS
        first = int(self._next[worker])
        for found in self.passes(shards):
            if self.index >= self.count:  # a learner beyond the planned ones shares a part
                random.Random(self.index).shuffle(found)
            for shard in sorted(found, key=lambda shard: (self.part(shard) - first) % self.count):
                self._next[worker] = self.part(shard) + 1
                yield shard
                if worker == 0:
                    self.parts_read += self.count / len(found)


def stagger(data: Any, index: int, count: int, ranks: int, warns: bool = True) -> bool:
    """Make each pipeline in a loader begin with part `index` of `count`, in place.

    Returns:
        Whether there are pipelines, and all have enough shards to keep the learners apart.
    """
    if _is_sliced(data):
        log.warning(SLICED)
        return False
    are_enough = []
    for pipeline, workers in _pipelines(data):
        stages = list(pipeline.pipeline)
        urls = _urls(pipeline)
        shards = len(set(urls))
        readers = count * ranks * workers
        are_enough.append(shards >= readers)
        if any(isinstance(stage, _Stage) for stage in stages):
            continue
        if shards < readers and warns:
            log.warning(TOO_FEW, shards, count, ranks, workers, readers)
        if getattr(source := stages[0], "deterministic", False) and hasattr(source, "seed"):
            source.seed = mixed(source.seed, str(index))  # it draws with replacement
        opened = _opened_at(stages)
        stages.insert(opened, OwnPartFirst(urls, index, count))
        for place in reversed(_splitters(stages[:opened], ranks)):
            stages.insert(place, ByParts(urls, index, count, stages[place], ranks))
        pipeline.pipeline = stages
    return bool(are_enough) and all(are_enough)


def parts_read(data: Any) -> float:
    """Return how many learners' parts a staggered loader has read so far."""
    stages = (stage for pipeline, _ in _pipelines(data) for stage in pipeline.pipeline)
    counts = (float(stage.parts_read) for stage in stages if isinstance(stage, OwnPartFirst))
    return max(counts, default=0.0)


def has_fixed_order(data: Any) -> bool:
    """Return whether a pipeline has none of webdataset's ways to shuffle or resample its shards."""
    return not all(_shuffles_shards(pipeline.pipeline) for pipeline, _ in _pipelines(data))


def may_need_order(data: Any) -> bool:
    """Return whether a script could rely on the order of the shards, as by counting samples."""
    return has_fixed_order(data) or _is_sliced(data) or _has_own_stage(data)


def _has_own_stage(data: Any) -> bool:
    """Return whether a pipeline has a stage that the user wrote."""
    stages = data.pipeline[1:] if is_pipeline(data) else []
    homes = (getattr(_function_of(stage), "__module__", "") for stage in stages)
    has_own = not all(home.startswith(("webdataset.", __name__)) for home in homes)
    return has_own or any(map(_has_own_stage, _inside(data)[1]))


def _shuffles_shards(stages: list[Any]) -> bool:
    if getattr(stages[0], "seed", None) is not None or hasattr(stages[0], "sources"):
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


def _splitters(stages: list[Any], ranks: int) -> list[int]:
    """Return the places of the stages that may deal the shards among this learner's readers."""
    strides = {place: _stride(stages[place], ranks) for place in range(1, len(stages))}
    if math.prod(filter(None, strides.values())) != ranks:
        # A stage also chooses among sites or holds shards out, and must get the script's order.
        return _places(stages, SPLITTERS)
    return [place for place, stride in strides.items() if stride]


def _copy_of(stage: Any) -> Any:
    """Return a stage with its own counters.

    `deepcopy` would share those of a closure, and copy all that a method's object can reach,
    such as the Trainer and its model.
    """
    if isinstance(stage, MethodType) and not isinstance(stage.__self__, type):
        attributes = {name: _own(value) for name, value in vars(stage.__self__).items()}
        return MethodType(stage.__func__, copy_with(stage.__self__, **attributes))
    if not isinstance(stage, FunctionType):
        return copy.deepcopy(stage)
    cells = tuple(CellType(_own(cell.cell_contents)) for cell in stage.__closure__ or ())
    twin = FunctionType(stage.__code__, dict(stage.__globals__), None, stage.__defaults__, cells)
    twin.__kwdefaults__ = stage.__kwdefaults__
    return twin


def _own(value: Any) -> Any:
    is_state = isinstance(value, dict | list | set | random.Random)
    return copy.copy(value) if is_state else value


def _stride(stage: Any, readers: int) -> int:
    """Try a copy of a stage. Return n if it passes on every n-th shard, and otherwise 0."""
    # These shards have no URL, so a stage that would download them fails instead.
    shards = [{"place": place} for place in range(PROBED * readers)]
    places: list[int] = []
    states = rng_states()
    try:
        tried = _copy_of(stage)
        for shard in itertools.islice(getattr(tried, "run", tried)(iter(shards)), len(shards)):
            places.append(shard["place"])
    except Exception:  # it needs more than the order, so it does not deal in turn
        return 0
    finally:
        restore_rng(states)
    stride = places[1] - places[0] if len(places) > 1 else 0
    is_regular = stride > 0 and places == list(range(places[0] % stride, len(shards), stride))
    return stride if is_regular else 0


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
        is_dealt = not hasattr(pipeline.pipeline[0], "nshards")  # else each reader draws its own
        is_one_pass = pipeline.repetitions == 1
        divides_evenly = shards % (count * ranks) == 0
        is_uneven = ranks > 1 and is_one_pass and not divides_evenly
        # Workers without a shard may rest, so that sites with other numbers of them divide alike.
        may_rest = are_alike and is_one_pass and divides_evenly
        lacks_shards = shards < readers and not may_rest
        if shards < count or (is_dealt and (lacks_shards or is_uneven)):
            log.warning(BY_SAMPLES, shards, count, ranks, workers, readers)
            return None
    part = _divided(data, index, count)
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
    if all(hasattr(pipeline.pipeline[0], "nshards") for pipeline, _ in _pipelines(data)):
        return False
    has_slice = is_pipeline(data) and bool(_places(data.pipeline, ("islice",)))
    return has_slice or any(map(_is_sliced, _inside(data)[1]))


def _divided(data: Any, index: int, count: int) -> Any:
    """Return a copy with an `OwnPart` after each list of shards; None if a source has no shards."""
    name, inner = _inside(data)
    if urls := _urls(data):
        inner = [*inner, OwnPart(urls, index, count)]
    else:
        inner = [_divided(part, index, count) for part in inner]
    if not inner or any(part is None for part in inner):
        return None
    if name != "pipeline":
        return copy_with(data, **{name: inner if name == "datasets" else inner[0]}, _iterator=None)
    lengths = {key: vars(data).get(key, 0) for key in ("nsamples", "size")}  # of an epoch
    lengths = {key: -(-length // count) for key, length in lengths.items() if length > 0}
    return copy_with(data, pipeline=[*inner, *data.pipeline[1:]], **lengths)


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
