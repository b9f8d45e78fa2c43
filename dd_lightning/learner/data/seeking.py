"""Draws the indices of any pass over a loader, from any batch on, without loading a sample.

A sampler with `set_epoch` is told the pass's number. The order of any other sampler depends on the
passes before it, so their indices are drawn again, from a `Mark` of the random generators.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import itertools
from collections.abc import Iterator
from typing import Any, TypedDict

import torch
from torch.utils.data import SequentialSampler

from dd_lightning.learner.checkpoints import host_rng_states, restore_rng
from dd_lightning.learner.data.randomness import mix_host_seeds, mixed
from dd_lightning.learner.loaders import length_of, parts_of

MOST_REDRAWN = 30_000_000  # indices, which take a few seconds; beyond that the order is a new one
COST_OF_A_PASS = 1_000  # in indices, however short the pass is
# The samplers of these packages have no state besides their epoch and torch's generators.
KNOWN = ("torch.", "accelerate.", "lightning", "pytorch_lightning.", "dd_lightning.", "builtins")
States = dict[str, Any]


class Mark(TypedDict):
    """The random generators right before the order of a pass is drawn. Checkpoints store it."""

    number: int  # of the pass
    host: States  # the global generators of torch, numpy and Python
    generators: list[torch.Tensor]  # those of the loader and its samplers
    is_apart: bool  # `host` is the loader's own stream, and not the script's


def mark_of(loader: Any, number: int, is_apart: bool = False) -> Mark:
    """Return a mark of the present states."""
    states = [generator.get_state() for generator in _generators(loader)]
    return Mark(number=number, host=host_rng_states(), generators=states, is_apart=is_apart)


def epoch_of(loader: Any) -> int:
    """Return the epoch that the loop has told the loader's samplers, or 0."""
    epochs = (getattr(part, "epoch", 0) for part in _told_parts(loader))
    return max((epoch for epoch in epochs if isinstance(epoch, int)), default=0)


def set_epoch(loader: Any, number: int) -> None:
    """Tell the loader's samplers the number of the next pass."""
    for part in _told_parts(loader):
        part.set_epoch(number)


def set_shuffling_epoch(loader: Any, number: int) -> None:
    """Tell the number only to samplers that are known to do nothing but shuffle by it.

    A script's own sampler may follow a curriculum, which ends with the last epoch of the loop.
    """
    for part in _told_parts(loader):
        if type(part).__module__.startswith(KNOWN):
            part.set_epoch(number)


def is_ordered_by_epoch(loader: Any) -> bool:
    """Return whether a pass's number alone decides its order."""
    *_, innermost = parts_of(loader)
    return hasattr(innermost, "set_epoch") or type(innermost) is SequentialSampler


def go_to_pass(loader: Any, sampler: Any, mark: Mark, number: int) -> None:
    """Put the samplers and all random generators into the state before a pass's order is drawn."""
    if is_ordered_by_epoch(loader):
        _restore(loader, mark)
        if mark["number"] != number:  # in case that the sampler also draws global random numbers
            _reseed(loader, number)
        return
    if _has_unknown_sampler(loader):  # it may count its passes, or have another generator
        _redraw(loader, sampler, range(min(mark["number"], number)))
    _restore(loader, mark)
    marked = mark["number"]
    if marked > number or not _redraw(loader, sampler, range(marked, number)):
        _reseed(loader, number)


def draw_seed_of_workers(generator: torch.Generator | None) -> None:
    """Draw the random number that torch draws whenever it makes a loader's iterator."""
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)


def keeps_its_workers(loader: Any) -> bool:
    """Return whether one iterator serves all passes over the loader."""
    return bool(loader.persistent_workers and loader.num_workers)


def missing_batches(loader: Any) -> int:
    """Return how many batches fewer than the loader's length an unknown sampler will draw next.

    A copy of the sampler is tried, which leaves no trace.
    """
    length = length_of(loader)
    if not _has_unknown_sampler(loader) or _samples(loader) > MOST_REDRAWN:
        return 0
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    with undone(loader):
        trial = copy.deepcopy(sampler, {id(loader.dataset): loader.dataset})
        drawn = sum(1 for _ in itertools.islice(trial, length))
    return length - drawn


@contextlib.contextmanager
def undone(loader: Any) -> Iterator[None]:
    """Undo what a `with` block does to the global generators, and to the loader's data set."""
    states = host_rng_states()
    attributes = getattr(loader.dataset, "__dict__", {})  # a sampler may keep its cursor there
    before = dict(attributes)
    try:
        yield
    finally:
        restore_rng(states)
        attributes.clear()
        attributes.update(before)


def _redraw(loader: Any, sampler: Any, numbers: range) -> bool:
    """Draw the indices of these passes, unless they are too many. Return whether it was done."""
    if len(numbers) * (_samples(loader) + COST_OF_A_PASS) > MOST_REDRAWN:
        return False
    for number in numbers:
        set_epoch(loader, number)
        # One more than its length lets a sampler come to its end, and bounds an endless one.
        collections.deque(itertools.islice(sampler, length_of(loader) + 1), maxlen=0)
        if not keeps_its_workers(loader):
            draw_seed_of_workers(loader.generator)
    return True


def _restore(loader: Any, mark: Mark) -> None:
    restore_rng(mark["host"])
    for generator, state in zip(_generators(loader), mark["generators"], strict=False):
        generator.set_state(state.cpu())


def _reseed(loader: Any, number: int) -> None:
    """Give a pass whose order cannot be reproduced an order that no other pass has."""
    salt = f"pass {number}"
    mix_host_seeds(salt)
    for generator in _generators(loader):
        generator.manual_seed(mixed(generator.initial_seed(), salt))


def _has_unknown_sampler(loader: Any) -> bool:
    samplers = (part for part in parts_of(loader) if part is not loader)
    return not all(type(sampler).__module__.startswith(KNOWN) for sampler in samplers)


def _samples(loader: Any) -> int:
    return max(length_of(loader.dataset), length_of(loader))


def _told_parts(loader: Any) -> list[Any]:
    samplers = (part for part in parts_of(loader) if part is not loader)
    return [sampler for sampler in samplers if callable(getattr(sampler, "set_epoch", None))]


def _generators(loader: Any) -> list[torch.Generator]:
    found = (getattr(part, "generator", None) for part in parts_of(loader))
    unique = dict.fromkeys(each for each in found if isinstance(each, torch.Generator))
    return [generator for generator in unique if generator is not torch.default_generator]
