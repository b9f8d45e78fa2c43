"""Merges embeddings and heads row by row, since each row belongs to one token or class."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from dd_lightning.algorithm.sums import (
    PIECE,
    Source,
    WeightedSum,
    Whole,
    computed,
    each_piece,
    scratch,
)


def merge_rows(sources: Sequence[Source], shares: Sequence[float], threads: int = 1) -> Tensor:
    """Return the weighted average, each row stretched to the mean length of the learners' rows.

    A row that only one learner has moved stays the average. No row grows by more than the number
    of learners, so what is left of moves that cancel stays small.
    """
    merged = computed(WeightedSum(sources, shares), threads)
    lengths = _row_norms(Whole(merged), threads)
    wanted = sum(
        share * _row_norms(source, threads) for source, share in zip(sources, shares, strict=True)
    )
    stretch = (wanted / lengths).nan_to_num(1.0).clamp(1, len(sources))
    return merged.mul_(stretch.to(merged.dtype)[:, None])


def _row_norms(source: Source, threads: int) -> Tensor:
    rows, width = source.shape

    def squares(index: int) -> Tensor:
        start = index * PIECE % width  # a piece may begin and end within a row
        stop = start + min(PIECE, rows * width - index * PIECE)
        padded = scratch("row norms", math.ceil(stop / width), width, source.dtype).zero_()
        source.put(index, padded.view(-1)[start:stop])
        return padded.square_().sum(1)

    found = torch.zeros(rows, dtype=source.dtype)
    for index, part in enumerate(each_piece(rows * width, squares, threads)):
        found.narrow(0, index * PIECE // width, len(part)).add_(part)
    return found.sqrt_()
