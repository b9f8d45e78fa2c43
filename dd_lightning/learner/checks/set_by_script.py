"""Finds the parameters of an optimizer that the script sets itself, as ActNorm and an EMA do.

Such a change is no update, so the outer optimizer must not lengthen it. The uploads name these
parameters, and the syncer averages them.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dd_lightning.learner.checks.base import Check, Closure, Training
from dd_lightning.learner.shards import is_dtensor
from dd_lightning.learner.state.entries import Entries, held_by, is_plain
from dd_lightning.learner.state.sample import copied_sample, spread
from dd_lightning.learner.transfers import Late, LateRow
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import TensorInfo

EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)
LEAST_JUMP = 0.1  # of a tensor's norm; smaller changes, as from rounding, are ignored
PROBED = 128  # of an optimizer's parameters, until one of them shows a gradient
WATCHED = 16  # of the parameters that have no gradient


def with_outer_step(tensors: Iterable[TensorInfo], algorithm: AlgorithmConfig) -> Iterator[str]:
    """Yield the names of the trained tensors that `algorithm.local_tensors` does not exclude."""
    for info in tensors:
        is_local = algorithm.local_tensors and re.search(algorithm.local_tensors, info.name)
        if info.is_trained and not is_local:
            yield info.name


def _followed_by(closure: Closure, look: Callable[[], None]) -> Closure:
    """Return a closure that also calls `look`, after the backward pass and before the update."""

    def followed(*args: Any, **kwargs: Any) -> Any:
        loss = closure(*args, **kwargs)
        look()
        return loss

    return followed


class FirstPass(Check):
    """Compares a few elements of trained parameters, now and before the first optimizer step.

    Never waits for the device. FSDP's shards are left out: a forward pass works on copies of them.
    So are embeddings with `max_norm`, which every forward pass rescales.
    """

    subject = "what the first forward pass changes"

    def __init__(self, training: Training) -> None:
        module = training.module
        self._found = training.set_by_script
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
        return _followed_by(closure, partial(self.run, self._compare))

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

    def after_step(self) -> None:
        """Note the overwritten parameters, once the device has finished all comparisons."""
        self._before = {}
        if not all(answer.has_come for answer in self._has_jumped.values()):
            return
        while self._has_jumped:
            names, answer = self._has_jumped.popitem()
            self._found.initialized.update(itertools.compress(names, answer.value))

    def _samples(self, names: Iterable[str]) -> Iterator[tuple[str, Tensor]]:
        for name in names:
            parameter = self._entries.find(name)
            if (
                parameter is not None
                and is_plain(parameter)
                and not self._entries.by_name[name].is_pinned
            ):
                yield name, copied_sample(parameter)


class NoGradient(Check):
    """Follows the parameters that have never had a gradient, in an optimizer whose others have.

    A few of them are compared across each step. Once one has changed, all count as set by the
    script, each until its first gradient, and as initialized then. FSDP1's flattened
    parameters are left out.
    """

    subject = "the parameters without a gradient"

    def __init__(self, training: Training) -> None:
        self._found = training.set_by_script
        entries = Entries(training.module).by_name
        names = {
            id(entry.tensor): name
            for name in with_outer_step(training.tensors, training.algorithm)
            if (entry := entries.get(name)) and is_plain(entry.tensor)
            if is_dtensor(entry.tensor) or not entry.is_pinned
        }
        # Optimizers that have shown no gradient yet. A loop may clear them before any event.
        self._unseen: list[tuple[Optimizer, dict[str, Tensor], Sequence[Tensor]]] = []
        for optimizer in training.optimizers:
            weights = held_by([optimizer])
            held = {names[key]: weight for key, weight in weights.items() if key in names}
            self._unseen.append((optimizer, held, spread(list(held.values()), PROBED)))
        self._idle: dict[str, Tensor] = {}  # the parameters that have never had a gradient
        self._before: dict[str, Tensor] = {}
        self._have_changed: list[Late] = []
        self._trained: set[str] = set()  # since the last comparison that found no change
        self._are_set = False

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Compare after the forward pass, which may be the closure's, and before the update."""
        self._compare()
        if closure is None or not self._before:
            return closure
        return _followed_by(closure, partial(self.run, self._compare))

    def after_step(self) -> None:
        """Compare once more, since the script may write after the optimizer's step."""
        self._look_for_gradients()
        self._compare()
        while self._have_changed and self._have_changed[0].has_come:
            self._are_set |= bool(self._have_changed.pop(0).value)
        if self._are_set:
            self._found.without_gradient = self._idle.keys()
            self._found.initialized |= self._trained
        if not self._have_changed:
            self._trained = set()

    def _compare(self) -> None:
        """Ask whether the samples from before this step still hold, and then look for gradients."""
        for name in self._before.keys() & self._idle.keys():
            now = copied_sample(self._idle[name])
            if now.shape == self._before[name].shape:
                self._have_changed.append(Late((now != self._before[name]).any()))
        self._look_for_gradients()

    def after_merges(self) -> None:
        watched = [] if self._are_set else spread(list(self._idle), WATCHED)
        self._before = {name: copied_sample(self._idle[name]) for name in watched}

    def _look_for_gradients(self) -> None:
        for name in [name for name, weight in self._idle.items() if weight.grad is not None]:
            del self._idle[name]
            self._trained.add(name)
        unseen = self._unseen
        self._unseen = []
        for optimizer, held, probed in unseen:
            if any(weight.grad is not None for weight in probed):
                self._idle |= {
                    name: weight
                    for name, weight in held.items()
                    if weight.grad is None and not optimizer.state.get(weight)
                }
            else:
                self._unseen.append((optimizer, held, probed))
