"""Draws a fixed validation set from all over its files, with few of them open at a time.

A source's shards are grouped into *bunches*, and each bunch gives a share of the samples.
"""

from __future__ import annotations

import copy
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
    feeds.sort(key=lambda feed: feed.stream.source.weight)  # large ones make up for small ones
    pool = count and max([count, *(feed.least_pool for feed in feeds)])
    draws = [_Draw(feed) for feed in feeds]
    _fill(list(draws), pool)
    is_thinned = count is not None and sum(len(draw.taken) for draw in draws) > count
    rng = random.Random(0)
    samples = [sample for draw in draws for sample in draw.fair_sample(rng, is_thinned)]
    if count and is_thinned:  # evenly, so that each feed keeps its share
        samples = [samples[(2 * at + 1) * len(samples) // (2 * count)] for at in range(count)]
    if len(feeds) > 1:  # a contrastive loss depends on what shares a batch
        random.Random(0).shuffle(samples)
    return samples


class _Draw:
    """The samples that one feed has given."""

    def __init__(self, feed: Feed) -> None:
        self.weight = feed.stream.source.weight
        self.taken: list[Any] = []
        self._feed = feed
        self._set_aside: list[Any] = []

    def take(self, count: int | None) -> int:
        """Take `count` more samples (None: all), and return how many there were."""
        taken: list[Any] = []
        with self._feed.resumed():
            while len(taken) != count and (sample := self._feed.take()) is not None:
                taken.append(sample)
            self._set_aside = self._feed.set_aside()
        self.taken += taken
        return len(taken)

    def fair_sample(self, rng: random.Random, shuffles: bool) -> list[Any]:
        """Return as many samples as were taken, drawn uniformly from all records that were read.

        A feed gives the seams between long documents first, and sets their middles aside.
        """
        if not (self._set_aside or shuffles):
            return self.taken
        chosen = rng.sample(self.taken + self._set_aside, len(self.taken))
        return [copy.copy(sample) for sample in chosen]  # A view would keep its whole document.


def _fill(draws: list[_Draw], count: int | None) -> None:
    """Take `count` samples in all, by the weights. The others make up for a feed that ends."""
    total = 0
    while draws and total != count:
        weight_left = sum(draw.weight for draw in draws)
        for draw in list(draws):
            quota = None
            if count is not None:
                missing = count - total
                quota = min(missing, max(1, round(missing * draw.weight / weight_left)))
            taken = draw.take(quota)
            total += taken
            weight_left -= draw.weight
            if taken != quota:
                draws.remove(draw)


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
