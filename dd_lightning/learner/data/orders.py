"""Which sample each place of a loader's endless order stands for, the same at every learner."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from dd_lightning.errors import SettingError
from dd_lightning.learner.checkpoints import restore_rng, rng_states
from dd_lightning.learner.data.randomness import mixed, seed_host
from dd_lightning.learner.loaders import length_of, parts_of

MOST_REDRAWN = 30_000_000  # keys, which take a few seconds; beyond that an order is a new one
KEPT_PASSES = 2


def shuffles(sampler: Any) -> bool:
    """Return whether the sampler is that of `shuffle=True`, which draws every sample once."""
    is_known = type(sampler).__module__.startswith(("torch.", "accelerate."))
    is_random = is_known and isinstance(sampler, RandomSampler) and not sampler.replacement
    return is_random and sampler.num_samples == len(sampler.data_source)


class Order:
    """The keys that a loader draws in each pass, before they are divided among ranks or batched.

    A key is a sample's index. Of a batch sampler that makes its batches itself, it is a batch.

    Args:
        source: the loader's batch sampler, or its sampler if it has none.
        seed: the run's.
        ranks: the number of the learner's ranks.
        samples: the length of the data set.

    Attributes:
        batch_size: the keys in a rank's batch; None if each key is given as it is.
        rank, ranks: a rank takes every `ranks`-th key. A sampler of the script's own has chosen
            its rank's keys already, so that `ranks` is 1.
        is_part: a `DistributedSampler` over more than the learner's ranks has made the order.
    """

    def __init__(self, source: Any, seed: int, ranks: int, samples: int = 0) -> None:
        self.seed = seed
        self.batch_size: int | None = None
        self.drop_last = False
        self.rank = 0
        self.ranks = 1
        self._samples = samples
        self._sampler = self._inside_ranks(self._inside_batches(source), ranks)
        self.is_part = any(_replicas(part) > ranks for part in parts_of(self._sampler))
        self._passes: dict[int, Sequence[Any]] = {}
        self._next_pass = 0
        self._rest: Iterator[Any] | None = None  # of a sampler that has not ended

    def _inside_batches(self, source: Any) -> Any:
        is_split = False
        if type(source).__name__ == "BatchSamplerShard":  # accelerate's
            self.rank = source.process_index
            self.ranks = source.num_processes
            is_split = source.split_batches
            source = source.batch_sampler
        if type(source) is not BatchSampler:
            return source
        self.batch_size = source.batch_size // (self.ranks if is_split else 1)
        self.drop_last = source.drop_last
        return source.sampler

    def _inside_ranks(self, sampler: Any, ranks: int) -> Any:
        # Lightning divides a script's sampler among ranks by wrapping it in a DistributedSampler.
        wrapped = getattr(getattr(sampler, "dataset", None), "_sampler", None)
        is_known = type(sampler) is DistributedSampler or wrapped is not None
        if not is_known or _replicas(sampler) > ranks:
            return sampler
        self.rank = self.rank * sampler.num_replicas + sampler.rank
        self.ranks *= sampler.num_replicas
        if wrapped is not None:
            return wrapped
        return (RandomSampler if sampler.shuffle else SequentialSampler)(sampler.dataset)

    def shift_seed(self, shift: int) -> None:
        """Draw other orders than those of the run's seed, unless the shift is 0."""
        if shift:
            self.seed += shift
            self._passes = {}

    @property
    def is_sequential(self) -> bool:
        """Whether the samples come as they are stored."""
        return type(self._sampler) is SequentialSampler

    @property
    def is_random(self) -> bool:
        """Whether the order is known to mean nothing, as a curriculum or a bucket's would."""
        kinds = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
        return shuffles(self._sampler) or type(self._sampler) in kinds

    @property
    def is_endless(self) -> bool:
        """Whether the sampler never ends. A pass is then twice as many samples as there are."""
        return self.size > 0 and self._rest is not None and not isinstance(self._sampler, Sized)

    @functools.cached_property
    def size(self) -> int:
        """The places in a pass, which stay the same if the number of keys changes."""
        is_sized = self.is_sequential or self.is_random
        return len(self._sampler) if is_sized else len(self.of_pass(0))

    @property
    def length(self) -> int:
        """The keys of a pass now, since a data set may grow."""
        return len(self._sampler) if self.is_sequential or self.is_random else self.size

    def keys(self, number: int, places: range, part: int = 0, parts: int = 1) -> list[Any]:
        """Return the keys at some places of a part of a pass, which has every `parts`-th key."""
        whole = self.of_pass(number)
        indices = range(part, len(whole), parts)
        size = len(range(part, self.size, parts))
        own = indices[places.start * len(indices) // size : places.stop * len(indices) // size]
        keys = whole[own.start : own.stop : own.step]
        return keys.tolist() if isinstance(keys, np.ndarray) else list(keys)

    def of_pass(self, number: int) -> Any:
        """Return all keys of a pass.

        Raises:
            SettingError: there are none.
        """
        if self.is_sequential:
            return range(len(self._sampler))
        keys = self._passes.pop(number, None)
        if keys is None or (self.is_random and len(keys) != self.length):
            keys = self._make(number)
        if not len(keys):
            raise SettingError(f"the sampler {type(self._sampler).__name__} draws no sample.")
        self._passes = dict([*self._passes.items()][1 - KEPT_PASSES :]) | {number: keys}
        return keys

    def _make(self, number: int) -> Any:
        if shuffles(self._sampler):  # as `DistributedSampler` does
            generator = torch.Generator().manual_seed(self.seed + number)
            return torch.randperm(self.length, generator=generator, device="cpu").numpy()
        # A sampler that cannot be told its pass may count its passes itself.
        is_told = self.is_random or (hasattr(self._sampler, "set_epoch") and not self._rest)
        skipped = range(0) if is_told else range(self._next_pass, number)
        if len(skipped) * (self._samples + 1000) <= MOST_REDRAWN:
            for earlier in skipped:
                self._draw(earlier)
        self._next_pass = max(self._next_pass, number + 1)
        return self._draw(number)

    def _draw(self, number: int) -> list[Any]:
        """Draw a pass from the sampler, with the run's seed instead of this learner's."""
        seed = mixed(self.seed, f"epoch {number}")
        own = rng_states()
        generators = {
            generator: generator.get_state() for generator in generators_of(self._sampler)
        }
        if self._rest is None:
            _tell(self._sampler, number, seed)
        for generator in generators:
            generator.manual_seed(seed)
        seed_host(seed)
        try:
            rest = self._rest or iter(self._sampler)
            keys, has_ended = _up_to(rest, length_of(self._sampler), self._samples)
            self._rest = None if has_ended else rest
            return keys
        finally:
            for generator, state in generators.items():
                generator.set_state(state)
            restore_rng(own)


def generators_of(loader: Any) -> list[torch.Generator]:
    """Return the generators of a loader and its samplers."""
    found = (getattr(part, "generator", None) for part in parts_of(loader))
    unique = dict.fromkeys(each for each in found if isinstance(each, torch.Generator))
    return [generator for generator in unique if generator is not torch.default_generator]


def _replicas(sampler: Any) -> int:
    count = getattr(sampler, "num_replicas", 1)
    return count if type(count) is int else 1


def _tell(sampler: Any, number: int, seed: int) -> None:
    """Tell a sampler, and those inside it, which pass is drawn."""
    for part in parts_of(sampler):
        if isinstance(getattr(part, "initial_seed", None), int):  # of accelerate
            part.initial_seed = seed
        if callable(getattr(part, "set_epoch", None)):
            # A curriculum may have no stage beyond the loop's last epoch, and stays in that one.
            with contextlib.suppress(LookupError):
                part.set_epoch(number)


def _up_to(keys: Iterable[Any], length: int, samples: int) -> tuple[list[Any], bool]:
    """Return a sampler's next keys, and whether it has ended before twice its likely length."""
    if length:
        found = list(itertools.islice(keys, 2 * length))
        return found, len(found) < 2 * length
    found = []
    left = 2 * samples
    for key in keys:
        found.append(key)
        left -= len(key) if isinstance(key, list) else 1
        if left <= 0:
            return found, False
    return found, True
