"""Makes the uploads of learners that need help (`protocol/bandwidth/links.py`) comparable with the
others'.

Such an upload may hold the work of several rounds, and few bits make it shorter and noisier. It is
scaled to the length of one round's work, and weighs no more than that.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from msgspec import structs
from torch import Tensor

from dd_lightning.algorithm import contribution_weight
from dd_lightning.algorithm.sums import Scaled, Source, pieces
from dd_lightning.protocol import AlgorithmConfig, Contribution, Merge
from dd_lightning.protocol.messages import ContributionHeader
from dd_lightning.syncer.candidates import Candidate
from dd_lightning.transport import Published

KEPT_SQUARE = {1: 0.64, 2: 0.88, 4: 1.0}  # of normal numbers' squared length, by the bits
MOST_LENGTH = 1.5  # times the longest upload of a learner that needs no help


class _Halfway:
    """The mean of two tensors, computed piece by piece."""

    def __init__(self, one: Tensor, other: Tensor) -> None:
        self.shape, self.dtype = one.shape, one.dtype
        self._one, self._other = pieces(one), pieces(other)

    def put(self, index: int, out: Tensor) -> None:
        torch.lerp(self._one[index], self._other[index], 0.5, out=out)


def start_of_work(
    upload: Contribution, newest: Published, job: Merge, algorithm: AlgorithmConfig
) -> dict[str, Source]:
    """Return the tensors that an upload is added to, where they are not the newest version's.

    A coarse copy lacks a part of the last merges, which later downloads bring. If rounds are rare,
    its learners meanwhile make much of that progress again, and it would enter the model twice. So
    only half of the copy's error is kept, as for an upload in so few bits.
    """
    copy, header = newest.copies.held.get(upload.learner), upload.header
    assert isinstance(header, ContributionHeader)
    is_long = job.stretch > 1 and algorithm.auto_version > 1
    if not (is_long and copy and header.bits and header.base == newest.version):
        return {}
    main = newest.values
    return {
        name: _Halfway(main[name], coarse) for name, coarse in newest.codec.tensors(copy).items()
    }


def fit_own_work(
    candidates: Sequence[Candidate],
    compared: Mapping[str, Tensor],
    job: Merge,
    algorithm: AlgorithmConfig,
) -> tuple[list[Candidate], dict[str, Tensor]]:
    """Return the candidates as they are merged, and their inner products by parameter."""
    peers = [one for one in candidates if not one.header.bits]
    if len(peers) == len(candidates):
        return list(candidates), dict(compared)
    planned = round(algorithm.sync_every * job.stretch)
    # a learner that has only just joined is no measure of a round's work
    peers = [one for one in peers if one.header.final or 2 * one.header.steps >= planned]
    usual_steps = max((one.header.steps for one in peers), default=planned)
    most_norm = MOST_LENGTH * max((one.norm for one in peers), default=0.0) or math.inf
    fitted, factors = list(candidates), torch.ones(len(candidates), dtype=torch.float64)
    for index, one in enumerate(candidates):
        if not (header := one.header).bits:
            continue
        steps, kept = min(header.steps, usual_steps), KEPT_SQUARE[header.bits]
        factor = math.sqrt(steps / header.steps / kept)  # a random walk grows with the root
        factors[index] = factor = min(factor, most_norm / one.norm) if one.norm else 1.0
        tokens = max(1, header.tokens * steps // header.steps)
        weight = contribution_weight(tokens, steps, algorithm.sync_every, algorithm.weights)
        if one.learner in job.warm_up.learners:
            weight *= job.warm_up.weight
        age = max(1, job.version[1] - header.base[1])  # 1: it has trained on the newest version
        contribution = replace(
            one.contribution,
            header=structs.replace(header, steps=steps),
            weight=weight * kept / math.sqrt(age),
        )
        moves: dict[str, Any] = {name: Scaled(move, factor) for name, move in one.moves.items()}
        fitted[index] = replace(one, contribution=contribution, moves=moves, norm=factor * one.norm)
    return fitted, {name: factors.outer(factors) * matrix for name, matrix in compared.items()}
