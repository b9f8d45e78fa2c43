"""Which samples a learner's training loader draws under Lightning's Trainer.

A loader that shuffles gets an order of the learner's own. Any other sampler or batch sampler stays
as it is, and differs between learners as far as it draws random numbers (`randomness.py`).
"""

from __future__ import annotations

from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
)

from dd_lightning.learner.randomness import parts_of


def sampler_kwargs(
    inner: dict[str, Any], mode: str, *, training: bool, slot: int, slots: int, seed: int
) -> dict[str, Any]:
    """Arguments of `DistributedSampler` for this learner; validation is the same for all.

    Args:
        inner: those of the inner strategy (num_replicas and rank inside the learner).
        slot: data slot of the learner, of `slots` in the run.
        seed: of the run.
    """
    if mode == "none" or not training:
        return inner
    if mode == "shard":
        ranks = inner["num_replicas"]
        return {
            **inner,
            "num_replicas": ranks * slots,
            "rank": slot * ranks + inner["rank"],
            "seed": seed,
        }
    # slots are far fewer than the stride, so no two learners of neighbouring seeds share an order
    return {**inner, "seed": seed + 100_003 * (slot + 1)}


def own_sampler(trainer: Any, loader: Any, mode: str, may_replace: bool) -> Any:
    """The training loader of a learner that has others beside it.

    Args:
        mode: "seed" or "shard".
        may_replace: it is one process, whose loaders Lightning was kept from changing.

    Raises:
        ValueError: shards of a batch sampler that cannot be made anew.
    """
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return loader
    parts = list(parts_of(loader))
    if not may_replace:
        for part in parts:  # Lightning's wrapper divides a sampler among ranks, and shuffles it
            if type(part).__name__ == "DistributedSamplerWrapper" and hasattr(part, "shuffle"):
                part.shuffle = part.shuffle and any(map(_shuffles, parts))
        return loader
    if any(isinstance(part, DistributedSampler) for part in parts):
        return loader
    if mode == "seed" and not _shuffles(loader.sampler):
        return loader
    if not isinstance(loader.batch_sampler, BatchSampler | None):
        raise ValueError(
            f'data="shard" cannot divide the batch sampler {type(loader.batch_sampler).__name__}: '
            'use data="seed", or divide the data set by strategy.given_slot.'
        )
    connector = trainer._accelerator_connector
    connector.use_distributed_sampler = True
    try:
        shuffles = any(map(_shuffles, parts))
        return trainer._data_connector._prepare_dataloader(loader, shuffles, trainer.state.stage)
    finally:
        connector.use_distributed_sampler = False


def _shuffles(sampler: Any) -> bool:
    """Whether it is what `shuffle=True` makes: every sample once."""
    is_random = type(sampler) is RandomSampler and not sampler.replacement
    return is_random and sampler.num_samples == len(sampler.data_source)
