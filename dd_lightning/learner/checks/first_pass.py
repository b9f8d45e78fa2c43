"""Notices trained parameters that the first forward pass overwrites, as ActNorm does.

The run has its first weights by then, so the outer optimizer takes the jump for an update.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from dd_lightning.errors import some_names
from dd_lightning.learner.checks.base import Check, Closure, Training
from dd_lightning.learner.state.entries import Entries, is_plain
from dd_lightning.learner.state.sample import (
    copied_sample,
)
from dd_lightning.learner.transfers import LateRow
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import TensorInfo

EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
LEAST_JUMP = 0.1  # of a tensor's norm; smaller changes, as from rounding, are ignored
OVERWRITTEN = (
    "trained parameters changed before the optimizer's first step ({names}): initialized from the "
    "first batch, clipped or masked? The outer optimizer takes that for an update, and scales it "
    "by lr / (1 - momentum). Do it once before `fit`, `fabric.setup` or `with Learner`, for "
    "example with a forward pass."
)


def with_outer_step(tensors: Iterable[TensorInfo], algorithm: AlgorithmConfig) -> Iterator[str]:
    """Yield the names of the trained tensors that `algorithm.local_tensors` does not exclude."""
    for info in tensors:
        is_local = algorithm.local_tensors and re.search(algorithm.local_tensors, info.name)
        if info.is_trained and not is_local:
            yield info.name


class FirstPass(Check):
    """Compares a few elements of trained parameters, now and before the first optimizer step.

    Never waits for the device. FSDP's shards are left out: a forward pass works on copies of them.
    So are embeddings with `max_norm`, which every forward pass rescales.
    """

    subject = "what the first forward pass changes"

    def __init__(self, training: Training) -> None:
        module = training.module
        self._warn = training.warn
        names = with_outer_step(training.tensors, training.algorithm)
        self._entries = Entries(module)
        tables = (
            layer for layer in module.modules() if isinstance(layer, EMBEDDINGS) and layer.max_norm
        )
        rescaled = {id(weight) for table in tables for weight in table.parameters()}
        names = (name for name in names if id(self._entries.find(name)) not in rescaled)
        self._before = dict(self._samples(names))
        self._has_jumped: dict[tuple[str, ...], LateRow] = {}

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Compare the samples at the first step, after its closure if that makes the gradients."""
        if not self._before:
            return closure
        parameters = self._entries.module.parameters()
        with_gradient = (weight.is_leaf and weight.grad is not None for weight in parameters)
        if closure is None or any(with_gradient):
            self._compare()
            return closure

        def compared(*args: Any, **kwargs: Any) -> Any:
            loss = closure(*args, **kwargs)
            self.run(self._compare)
            return loss

        return compared

    def _compare(self) -> None:
        before = self._before
        self._before = {}
        alike: dict[object, dict[str, Tensor]] = {}  # samples that are compared as one matrix
        for name, now in self._samples(before):
            kind = (now.shape, now.device)
            if kind == (before[name].shape, before[name].device):
                alike.setdefault(kind, {})[name] = now
        for samples in alike.values():
            then = torch.stack([before[name] for name in samples])
            jumps = (torch.stack(list(samples.values())) - then).norm(dim=1)
            self._has_jumped[tuple(samples)] = LateRow(jumps > LEAST_JUMP * then.norm(dim=1))

    def after_merges(self) -> None:
        """Warn of overwritten parameters, once the device has finished all comparisons."""
        self._before = {}
        if not all(answer.has_come for answer in self._has_jumped.values()):
            return
        answers = self._has_jumped
        self._has_jumped = {}
        jumped = (itertools.compress(names, answer.value) for names, answer in answers.items())
        if names := list(itertools.chain(*jumped)):
            self._warn(OVERWRITTEN.format(names=some_names(names, 4)))

    def _samples(self, names: Iterable[str]) -> Iterator[tuple[str, Tensor]]:
        for name in names:
            parameter = self._entries.find(name)
            if (
                parameter is not None
                and is_plain(parameter)
                and not self._entries.by_name[name].is_pinned
            ):
                yield name, copied_sample(parameter)
