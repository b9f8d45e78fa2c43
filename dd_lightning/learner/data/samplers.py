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
    SequentialSampler,
)

from dd_lightning.errors import SettingError
from dd_lightning.learner.data.randomness import parts_of
from dd_lightning.learner.lightning import DistributedSamplerWrapper, _update_dataloader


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


def keep_order(loader: Any) -> None:
    """Lightning divides a sampler of the user's among ranks, and shuffles it: not so here."""
    parts = list(parts_of(loader))
    for part in parts:
        if isinstance(part, DistributedSamplerWrapper):
            part.shuffle = part.shuffle and any(map(_shuffles, parts))


def with_own_sampler(loader: Any, mode: str, kwargs: dict[str, Any]) -> Any:
    """The training loader of a learner of one process.

    Args:
        mode: "seed" or "shard".
        kwargs: of its `DistributedSampler`.

    Raises:
        ValueError: shards of a batch sampler that cannot be made anew.
    """
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return loader
    parts = list(parts_of(loader))
    if any(isinstance(part, DistributedSampler) for part in parts):
        return loader
    if mode == "seed" and not _shuffles(loader.sampler):
        return loader
    batches = loader.batch_sampler
    if not isinstance(batches, BatchSampler | None):
        raise SettingError(
            f'data="shard" cannot divide the batch sampler {type(batches).__name__}: use '
            'data="seed", or divide the data set by strategy.given_slot.'
        )
    sampler: Any = loader.sampler if batches is None else batches.sampler
    if _shuffles(sampler) or type(sampler) is SequentialSampler:
        own = DistributedSampler[Any](loader.dataset, shuffle=_shuffles(sampler), **kwargs)
    else:
        own = DistributedSamplerWrapper(sampler, shuffle=False, **kwargs)
    return _update_dataloader(loader, own)


def _shuffles(sampler: Any) -> bool:
    """Whether it is what `shuffle=True` makes: every sample once."""
    is_random = type(sampler) is RandomSampler and not sampler.replacement
    return is_random and sampler.num_samples == len(sampler.data_source)
