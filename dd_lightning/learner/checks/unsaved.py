"""Buffers with `persistent=False`: they do not travel, so the syncer compares sketches."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.checks.base import Check, Training
from dd_lightning.learner.shards import is_sharded
from dd_lightning.learner.state.sample import sample_of
from dd_lightning.protocol.messages import MOST_UNSAVED, SKETCH_SIZE, UnsavedBuffers

SKETCHED = 4096  # elements of a buffer
LARGEST = 1e4  # A mask hides a position by the lowest number of its dtype, whichever that is.
Described = tuple[str, str, tuple[float, ...]]  # a buffer's name, shape and sketch


class Unsaved(Check):
    """Sends sketches of the non-persistent buffers, unless an earlier training may have changed
    them. A buffer that appears in the first step counts too, if the second leaves it as it is."""

    subject = "the non-persistent buffers"

    def __init__(self, training: Training) -> None:
        self._training = training
        self._steps = 0
        self._at_first: set[str] = set()
        self._appeared: dict[str, tuple[Tensor, Described]] = {}
        self._described: list[Described] = []
        if training.is_first:
            found = dict(self._buffers())
            self._at_first = set(found)
            self._say(itertools.starmap(_described, found.items()))

    def after_step(self) -> None:
        """This waits for the device in the first two steps, if a buffer has appeared."""
        self._steps += 1
        if self._steps == 1 and self._training.is_first:
            new = (row for row in self._buffers() if row[0] not in self._at_first)
            self._appeared = {name: (buffer, _described(name, buffer)) for name, buffer in new}
        elif self._appeared:
            now = dict(self._buffers())
            self._say(
                described
                for name, (buffer, described) in self._appeared.items()
                if now.get(name) is buffer and _described(name, buffer) == described
            )
            self._appeared = {}

    def _say(self, more: Iterable[Described]) -> None:
        self._described += itertools.islice(more, MOST_UNSAVED - len(self._described))
        self._training.say(UnsavedBuffers(generation=0, buffers=tuple(self._described)))

    def _buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each dense, non-persistent buffer that no setting keeps local."""
        algorithm = self._training.algorithm
        pattern = algorithm.local_tensors
        for prefix, owner in self._training.module.named_modules():
            for key, buffer in owner.named_buffers(recurse=False):
                name = canonical_name(f"{prefix}.{key}" if prefix else key)
                is_local = not algorithm.buffers or (pattern and re.search(pattern, name))
                is_unsaved = key in owner._non_persistent_buffers_set
                if is_unsaved and not is_local and _has_dense_values(buffer):
                    yield name, buffer


def _has_dense_values(buffer: Tensor) -> bool:
    has_values = not (buffer.is_meta or nn.parameter.is_lazy(buffer) or is_sharded(buffer))
    return has_values and buffer.layout == torch.strided and not buffer.is_quantized


def _described(name: str, buffer: Tensor) -> Described:
    return name, str(tuple(buffer.shape)), _sketch(buffer)


def _sketch(buffer: Tensor) -> tuple[float, ...]:
    """Return a norm and random projections. Unlike a digest, they move little if another device
    or dtype rounds the buffer otherwise."""
    values = sample_of(buffer.detach(), SKETCHED).to("cpu", torch.float64).nan_to_num()
    if buffer.is_floating_point():
        values = values.clamp(-LARGEST, LARGEST)
    shape = (SKETCH_SIZE - 1, len(values))
    generator = torch.Generator().manual_seed(0)
    directions = torch.randn(shape, generator=generator, dtype=torch.float64, device="cpu")
    return float(values.norm()), *(directions @ values).tolist()
