"""Chooses how a script's loader is read, by the option `data` and by what the loader is."""

from __future__ import annotations

from typing import Any

from torch.utils.data import RandomSampler, SequentialSampler, WeightedRandomSampler

from dd_lightning.learner.data import tar_shards
from dd_lightning.learner.data.dealt import DealtLoader
from dd_lightning.learner.data.passes import Reading
from dd_lightning.learner.data.sharding import DataSlot, is_shard
from dd_lightning.learner.data.skipping import deal_skipping_loaders, is_rest_of_dealt
from dd_lightning.learner.data.undealt import OwnOrder, Stream
from dd_lightning.learner.data.watched import base_of, can_watch, has_indices, reading_of, watch
from dd_lightning.learner.group import own_rank
from dd_lightning.learner.loaders import length_of
from dd_lightning.learner.options import Options
from dd_lightning.learner.wrappers import copy_with


def for_training(
    loader: Any,
    options: Options,
    slot: DataSlot,
    *,
    divides: bool = True,
    copies: bool = False,
    beside: list[Reading] | None = None,
) -> Any:
    """Return the loader to train on. It has its length at once, and its samples after `take`.

    A loader of a built-in task has a method `dealt`, which returns that loader.

    Args:
        divides: whether an epoch is to be divided among the learners, unless `data` says so.
        copies: whether the given loader must stay whole.
        beside: the readings of the loop's other loaders, of which some may be for validation.
    """
    if reading_of(loader) is not None or not can_watch(loader) or is_rest_of_dealt(loader):
        return loader
    is_asked = options.data == "shard"
    if is_asked and not has_indices(loader) and slot.learners != 1:
        loader = slot.shard(loader)
    elif hasattr(loader, "dealt"):
        return loader.dealt(slot)
    elif options.deals and slot.learners != 1 and not is_shard(loader):
        is_divided = is_asked or (divides and slot.divides and options.data == "auto")
        learners = (slot.learners or (slot.count if is_asked else 1)) if is_divided else 1
        if has_indices(loader):
            loader = _copy_of(loader) if copies or is_asked else loader
            ranks = own_rank()[1]
            others = None if is_asked else beside
            watch(loader, DealtLoader(base_of(loader), slot.seed, ranks, learners, others))
            deal_skipping_loaders()
            return loader
        if (shards := tar_shards.dealt(loader, slot, learners)) is not None:
            loader, reading = shards
            watch(loader, reading)
            return loader
    if options.skip_to is None and options.data != "live":
        reading = OwnOrder() if length_of(loader) else Stream()
        watch(loader, reading)
        if beside is not None and isinstance(reading, Stream):
            beside.append(reading)
    return loader


def has_plain_sampler(loader: Any) -> bool:
    """Return whether the loader draws with a sampler of torch's that knows nothing of ranks."""
    sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    return type(sampler) in (RandomSampler, SequentialSampler, WeightedRandomSampler)


def _copy_of(loader: Any) -> Any:
    if base_of(loader) is not loader:
        return copy_with(loader, base_dataloader=_copy_of(base_of(loader)))
    return copy_with(loader, _iterator=None)
