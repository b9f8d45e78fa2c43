"""Makes the uploads of learners that need help (`protocol/links.py`) comparable with the others'.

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
from dd_lightning.algorithm.sums import Scaled
from dd_lightning.protocol import AlgorithmConfig, Merge
from dd_lightning.syncer.candidates import Candidate

KEPT_SQUARE = {1: 0.64, 2: 0.88, 4: 1.0}  # of normal numbers' squared length, by the bits
MOST_LENGTH = 1.5  # times the longest upload of a learner that needs no help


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
