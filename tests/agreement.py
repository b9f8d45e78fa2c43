"""How far gradients of one tensor agree, as a merge tells it."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from dd_lightning.algorithm import Average
from dd_lightning.algorithm.merge import merge_fragment


def agreement(gradients: Sequence[Tensor], weights: Sequence[float]) -> float:
    """1 where all point the same way, 0 where they cancel."""
    return merge_fragment([{"v": one} for one in gradients], weights, Average()).agreement
