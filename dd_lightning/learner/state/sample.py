"""The one rule by which a few elements stand for a tensor, where reading it all costs too much."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from dd_lightning.learner.shards import local_part
from dd_lightning.transport.extra import as_real

SAMPLE = 32  # elements


def sample_of(tensor: Tensor, count: int = SAMPLE) -> Tensor:
    """Return a view of about `count` elements, spread over this rank's part of a dense tensor."""
    local = as_real(local_part(tensor))
    if not local.is_contiguous():
        # `reshape` would copy it. So its dimensions are put in the order of memory, and it is
        # narrowed until it is contiguous.
        local = local.permute(sorted(range(local.dim()), key=local.stride, reverse=True))
        while local.numel() and not local.is_contiguous():
            local = local[0]
    flat = local.reshape(-1)
    stride = flat.numel() // count | 1  # an odd one does not stay in one column of a matrix
    return flat[::stride]


def copied_sample(tensor: Tensor, count: int = SAMPLE) -> Tensor:
    """Return a float32 copy of the sample on the tensor's device, without waiting for it."""
    return sample_of(tensor, count).to(torch.float32, copy=True)


def rounded_sample(tensor: Tensor) -> Tensor:
    """Return a host copy of the sample, which stays equal if the model is cast to bfloat16."""
    return sample_of(tensor).to("cpu", torch.bfloat16, copy=True).nan_to_num()


def spread[T](items: Sequence[T], count: int) -> Sequence[T]:
    """Return at most `count` of the items, evenly spaced."""
    return items[:: -(-len(items) // count) or 1]
