"""Buffers with `persistent=False`: they do not travel, so the syncer compares sketches."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.checks.base import Check, Training
from dd_lightning.learner.shards import is_sharded
from dd_lightning.learner.state.sample import sample_of
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import MOST_UNSAVED, SKETCH_SIZE, UnsavedBuffers

SKETCHED = 4096  # elements of a buffer
LARGEST = 1e4  # A mask hides a position by the lowest number of its dtype, whichever that is.


class Unsaved(Check):
    """Sends sketches of non-persistent buffers, unless an earlier training may have changed
    them."""

    subject = "the non-persistent buffers"

    def __init__(self, training: Training) -> None:
        if training.is_first:
            training.say(unsaved_buffers(training.module, training.algorithm))


def unsaved_buffers(module: nn.Module, algorithm: AlgorithmConfig) -> UnsavedBuffers:
    """Describe up to `MOST_UNSAVED` non-persistent buffers that no setting keeps local. This waits
    for the device."""
    pattern = algorithm.local_tensors
    compared = (
        (name, str(tuple(buffer.shape)), _sketch(buffer))
        for name, buffer in _unsaved(module)
        if algorithm.buffers and not (pattern and re.search(pattern, name))
    )
    return UnsavedBuffers(generation=0, buffers=tuple(itertools.islice(compared, MOST_UNSAVED)))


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


def _unsaved(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for prefix, owner in module.named_modules():
        for key, buffer in owner.named_buffers(recurse=False):
            has_values = not (buffer.is_meta or nn.parameter.is_lazy(buffer) or is_sharded(buffer))
            is_dense = buffer.layout == torch.strided and not buffer.is_quantized
            if key in owner._non_persistent_buffers_set and has_values and is_dense:
                yield canonical_name(f"{prefix}.{key}" if prefix else key), buffer
