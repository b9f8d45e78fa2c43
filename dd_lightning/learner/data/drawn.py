"""Sketches which samples a stream has given, and in which order, for the syncer to compare.

Each tensor of a batch is sketched apart, since a caption stays the same when its image is
augmented. A sketch is sent whenever the number of samples has doubled, because a shuffle buffer
hides a common order until it has been refilled a few times.
"""

from __future__ import annotations

import functools
import itertools
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dd_lightning.learner.counting import tensors_of
from dd_lightning.learner.shards import local_part
from dd_lightning.learner.transfers import LateNumbers, LateRow
from dd_lightning.protocol.messages import MOST_DOUBLINGS, MOST_FIELDS, DataSummary

FIRST_DOUBLINGS = 7  # the first sketch is of 2**7 samples
MOST_BATCHES = 2048  # after which nothing more is collected
KEYS = 256  # in a sketch
ELEMENTS = 128  # of a sample that its checksum covers
LEAST_UNIQUE = 0.8  # else the tensor holds labels, or the stream has begun again
GOLDEN = np.uint64(0x9E3779B97F4A7C15)  # of Fibonacci hashing


class DrawnSamples:
    """Collects a checksum of each of the first samples. The device is not waited for."""

    def __init__(self) -> None:
        self.is_over = False
        self._coming = defaultdict[int, LateNumbers](functools.partial(LateNumbers, LateRow))
        self._sums = defaultdict[int, list[int]](list)
        self._doublings = defaultdict[int, int](functools.partial(int, FIRST_DOUBLINGS))
        self._batches = 0

    def add(self, batch: Any) -> None:
        """Record the next batch."""
        self._batches += 1
        for field, tensor in enumerate(itertools.islice(tensors_of(batch), MOST_FIELDS)):
            is_dense = tensor.layout == torch.strided and not (tensor.is_nested or tensor.is_meta)
            if is_dense and tensor.numel():
                self._coming[field].add(_checksums(local_part(tensor.detach())))

    def take(self, is_part: bool) -> Iterator[DataSummary]:
        """Yield the sketches that are due after a step."""
        for field, coming in self._coming.items():
            sums = self._sums[field]
            sums += itertools.chain(*coming.take())
            while (due := self._doublings[field]) <= MOST_DOUBLINGS and len(sums) >= 1 << due:
                self._doublings[field] += 1
                if drawn := _sketch(np.array(sums[: 1 << due], dtype=np.int64)):
                    yield DataSummary(0, drawn=drawn, doublings=due, field=field, is_part=is_part)
        is_full = any(count > MOST_DOUBLINGS for count in self._doublings.values())
        if is_full or self._batches >= MOST_BATCHES:
            self.is_over = True
            self._sums.clear()


def _checksums(tensor: Tensor) -> Tensor:
    """Return one integer for each row. A single integer stands for itself."""
    rows = tensor.reshape(len(tensor), -1)
    stride = rows.shape[1] // ELEMENTS | 1  # an odd one does not stay in one column of an image
    rows = rows[:, ::stride]
    if rows.is_floating_point() or rows.is_complex():
        rows = torch.real(rows).float().contiguous().view(torch.int32)
    places = torch.arange(1, rows.shape[1] + 1, dtype=torch.int64, device=rows.device)
    weights = places.pow(7).remainder(1_000_003)  # scrambled, so that the elements' order counts
    return (rows.long() * weights).sum(1)


def _sketch(sums: Any) -> tuple[int, ...]:
    """Return the smallest 32-bit keys of the samples that came once, in the order of the stream."""
    keys = (sums.view(np.uint64) * GOLDEN) >> np.uint64(32)
    _, places, counts = np.unique(keys, return_index=True, return_counts=True)
    is_counter = bool((np.diff(sums) == 1).all())
    if is_counter or (counts == 1).sum() < LEAST_UNIQUE * len(keys):
        return ()
    return tuple(keys[np.sort(places[counts == 1][:KEYS])].tolist())
