"""Draws a fixed validation set from all over its files, with few of them open at a time.

A source's shards are grouped into *bunches*, and each bunch gives a share of the samples.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from .feeds import Feed
from .held_out import MAX_FILES
from .shares import Source
from .stream import Mixing


def draw_validation(
    sources: Sequence[Source], make_feed: Callable[[Source, Mixing], Feed], count: int | None
) -> list[Any]:
    """Draw at most `count` samples (None: all), the same in every process. Sources contribute by
    their weights, and within a source each group of files contributes by its size."""
    feeds = [
        make_feed(bunch, Mixing(MAX_FILES // len(bunches), is_thorough=count is not None))
        for bunches in map(_bunches, sources)
        for bunch in bunches
    ]
    has_several = len(feeds) > 1
    samples = list[Any]()
    feeds.sort(key=lambda feed: feed.stream.source.weight)  # large ones make up for small ones
    while feeds and len(samples) != count:
        weight_left = sum(feed.stream.source.weight for feed in feeds)
        for feed in list(feeds):
            feed_weight = feed.stream.source.weight
            quota = None
            if count is not None:
                missing = count - len(samples)
                quota = min(missing, max(1, round(missing * feed_weight / weight_left)))
            taken = _take(feed, quota)
            samples = samples + taken
            weight_left = weight_left - feed_weight
            if len(taken) != quota:
                feeds.remove(feed)
    if has_several:  # a contrastive loss depends on what shares a batch
        random.Random(0).shuffle(samples)
    return samples


def _take(feed: Feed, count: int | None) -> list[Any]:
    samples: list[Any] = []
    with feed.resumed():
        while len(samples) != count and (sample := feed.take()) is not None:
            samples.append(sample)
    return samples


def _bunches(source: Source) -> list[Source]:
    """Split a source's shards, sorted by name, into at most `MAX_FILES` groups."""
    if not source.has_shards:
        return [source]
    sizes = np.diff(source.borders) * source.weight / source.borders[-1]
    by_name = sorted(range(len(sizes)), key=lambda at: source.files[at].name)
    return [
        replace(
            source,
            files=tuple(source.files[at] for at in indices),
            weight=float(sizes[indices].sum()),
            layers=1,
        )
        for indices in np.array_split(by_name, min(MAX_FILES, len(by_name)))
    ]
