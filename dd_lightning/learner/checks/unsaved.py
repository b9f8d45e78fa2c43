"""Buffers with `persistent=False`: they do not travel, so the syncer compares their digests."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator

from torch import Tensor, nn

from dd_lightning.algorithm.fragments import canonical_name
from dd_lightning.learner.checks.base import Check, Training
from dd_lightning.learner.shards import is_sharded
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import MOST_UNSAVED, UnsavedBuffers
from dd_lightning.transport.extra import digest_of, digest_text


class Unsaved(Check):
    """Sends the digests of non-persistent buffers, unless an earlier training may have changed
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
        (name, str(tuple(buffer.shape)), digest_text(digest_of(buffer)))
        for name, buffer in _unsaved(module)
        if algorithm.buffers and not (pattern and re.search(pattern, name))
    )
    return UnsavedBuffers(generation=0, buffers=tuple(itertools.islice(compared, MOST_UNSAVED)))


def _unsaved(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for prefix, owner in module.named_modules():
        for key, buffer in owner.named_buffers(recurse=False):
            has_values = not (buffer.is_meta or nn.parameter.is_lazy(buffer) or is_sharded(buffer))
            if key in owner._non_persistent_buffers_set and has_values:
                yield canonical_name(f"{prefix}.{key}" if prefix else key), buffer
