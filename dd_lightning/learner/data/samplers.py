"""Which samples a learner's training loader draws under Lightning's Trainer.

A loader that shuffles gets an order of the learner's own. Any other sampler or batch sampler stays
as it is, and differs between learners as far as it draws random numbers (`randomness.py`).
"""

from __future__ import annotations

from typing import Any

from torch.utils.data import (
    DataLoader,
    DistributedSampler,
)

from dd_lightning.learner.data.randomness import parts_of
from dd_lightning.learner.data.sharding import shuffles
from dd_lightning.learner.lightning import DistributedSamplerWrapper, _update_dataloader


def sampler_kwargs(
    inner: dict[str, Any], mode: str, *, training: bool, slot: int, slots: int, seed: int
) -> dict[str, Any]:
    """Return this learner's arguments for `DistributedSampler`. All learners validate alike.

    Args:
        inner: the inner strategy's arguments (num_replicas and rank inside the learner).
        slot: data slot of the learner, of `slots` in the run.
        seed: the run's seed.
    """
    if mode == "none" or not training:
        return inner
    if mode == "shard":
        ranks = inner["num_replicas"]
        return {
            **inner,
            "num_replicas": ranks * slots,
            "rank": inner["rank"] * slots + slot,  # disjoint whatever ranks the others have
            "seed": seed,
        }
    # slots are far fewer than the stride, so no two learners of neighbouring seeds share an order
    return {**inner, "seed": seed + 100_003 * (slot + 1)}


def keep_order(loader: Any) -> None:
    """Stop Lightning from shuffling a user's sampler when it divides that among the ranks."""
    parts = list(parts_of(loader))
    for part in parts:
        if isinstance(part, DistributedSamplerWrapper):
            part.shuffle = part.shuffle and any(map(shuffles, parts))


def with_own_order(loader: Any, kwargs: dict[str, Any]) -> Any:
    """Make a single-process learner's loader shuffle with a `DistributedSampler`, as DDP would.

    Args:
        kwargs: the arguments of the `DistributedSampler`.
    """
    if not isinstance(loader, DataLoader) or not shuffles(loader.sampler):
        return loader
    return _update_dataloader(loader, DistributedSampler[Any](loader.dataset, **kwargs))
