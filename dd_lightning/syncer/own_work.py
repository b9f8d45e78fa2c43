"""Makes the uploads of slow, distant and thinly linked learners comparable with the others'.

Such an upload may hold the work of several rounds, and few bits make it shorter and noisier. It is
scaled to the length of one round's work, and weighs no more than that.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from msgspec import structs
from torch import Tensor

from dd_lightning.algorithm import contribution_weight
from dd_lightning.algorithm.bundles import Bundled
from dd_lightning.algorithm.sums import Joined, Scaled, pieces
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.config import AlgorithmConfig
from dd_lightning.protocol.messages import Contribution, ContributionHeader
from dd_lightning.syncer.candidates import Candidate
from dd_lightning.transport.versions import Published

KEPT_SQUARE = {1: 0.64, 2: 0.88, 4: 1.0}  # of normal numbers' squared length, by the bits
MOST_LENGTH = 1.5  # times the longest upload of a learner that needs no help
NEARLY = 0.9999  # leaves room for the rounding of a norm
SLOWEST = 8  # A learner with fewer than one in so many steps gets less than its share.


class _Halfway:
    """The mean of two tensors, computed piece by piece."""

    def __init__(self, first: Tensor | Joined, other: Tensor | Joined) -> None:
        self.shape = first.shape
        self.dtype = first.dtype
        self._first = pieces(first)
        self._other = pieces(other)

    def put(self, index: int, out: Tensor) -> None:
        torch.lerp(self._first[index], self._other[index], 0.5, out=out)


def start_of_work(upload: Contribution, newest: Published, job: Merge) -> Bundled | None:
    """Return the tensors that an upload is added to, if they are not the newest version's.

    A coarse copy lacks a part of the last merges, which later downloads bring. If rounds are rare,
    its learners meanwhile make much of that progress again, and it would enter the model twice. So
    only half of the copy's error is kept, as for an upload in so few bits.
    """
    copy = newest.copies.held.get(upload.learner)
    header = upload.header
    assert isinstance(header, ContributionHeader)
    if not (job.stretch > 1 and copy and header.bits and header.base == newest.version):
        return None
    main = newest.values
    coarse = newest.codec.tensors(copy)
    return Bundled(
        coarse.shapes, coarse.bundles, lambda part: _Halfway(main.make(part), coarse.make(part))
    )


def fit_own_work(
    candidates: Sequence[Candidate],
    compared: Mapping[str, Tensor],
    job: Merge,
    algorithm: AlgorithmConfig,
    measure_apart: Callable[[], None],
) -> tuple[list[Candidate], dict[str, Tensor]]:
    """Return the candidates as they are merged, and their inner products by parameter.

    Args:
        measure_apart: sets the candidates' norms anew, tensor by tensor. It is called once before
            a norm enters the weights, whose last bit must not depend on bundles.
    """
    peers = [candidate for candidate in candidates if not candidate.header.bits]
    if len(peers) == len(candidates):
        return list(candidates), dict(compared)
    planned = round(algorithm.sync_every * job.stretch)
    # a learner that has only just joined is no measure of a round's work
    peers = [peer for peer in peers if peer.header.final or 2 * peer.header.steps >= planned]
    usual_steps = max((peer.header.steps for peer in peers), default=planned)

    def most_norm() -> float:
        return MOST_LENGTH * max((peer.norm for peer in peers), default=0.0) or math.inf

    fitted = list(candidates)
    factors = torch.ones(len(candidates), dtype=torch.float64)
    for index, candidate in enumerate(candidates):
        header = candidate.header
        if not header.bits:
            continue
        steps = min(header.steps, usual_steps)
        kept = KEPT_SQUARE[header.bits]
        factor = math.sqrt(steps / header.steps / kept)  # a random walk grows with the root
        if factor * candidate.norm > NEARLY * most_norm():
            measure_apart()
        factor = min(factor, most_norm() / candidate.norm) if candidate.norm else 1.0
        factors[index] = factor
        tokens = max(1, header.tokens * steps // header.steps)
        weight = contribution_weight(
            tokens, steps, algorithm.sync_every, algorithm.weights, candidate.learner
        )
        age = max(1, job.version[1] - header.base[1])  # 1: it has trained on the newest version
        contribution = replace(
            candidate.contribution,
            header=structs.replace(header, steps=steps),
            weight=weight * kept / math.sqrt(age),
        )
        moves: dict[str, Any] = {
            name: Scaled(move, factor) for name, move in candidate.moves.items()
        }
        fitted[index] = replace(
            candidate, contribution=contribution, moves=moves, norm=factor * candidate.norm
        )
    return fitted, {name: factors.outer(factors) * matrix for name, matrix in compared.items()}


def by_shares(candidates: Sequence[Candidate], algorithm: AlgorithmConfig) -> list[Candidate]:
    """Divide the weights by the steps, if they are stated shares of the data.

    Half as many steps move the weights half as far, so equal weights would still give a slow
    learner's data half the influence. This is FedNova's correction (arXiv 2007.07481).
    """
    if not algorithm.has_shares:
        return list(candidates)
    most = max(candidate.header.steps for candidate in candidates)

    def per_step(candidate: Candidate) -> Contribution:
        factor = min(most / candidate.header.steps, SLOWEST)
        return replace(candidate.contribution, weight=candidate.contribution.weight * factor)

    return [replace(candidate, contribution=per_step(candidate)) for candidate in candidates]
