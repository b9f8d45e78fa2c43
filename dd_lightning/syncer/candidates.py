"""The contributions of a merge as outer gradients, and their sizes for the guard."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from dd_lightning.algorithm.merge import Move
from dd_lightning.algorithm.sums import Source, as_source, computed, products
from dd_lightning.protocol.actions import Merge
from dd_lightning.protocol.messages import Contribution, ContributionHeader
from dd_lightning.protocol.safeguards.guard import Finding, Guard, Measured


@dataclass(slots=True, eq=False)
class Candidate:
    """A contribution, as the outer gradient of each parameter."""

    contribution: Contribution
    moves: dict[str, Move]
    unfrozen: dict[str, Move]  # the same of what was frozen, where it came as a difference
    norm: float = 0.0

    @property
    def learner(self) -> str:
        """The id of the learner that sent it."""
        return self.contribution.learner

    @property
    def header(self) -> ContributionHeader:
        """The contribution's header."""
        assert isinstance(self.contribution.header, ContributionHeader)
        return self.contribution.header

    def parameter(self, name: str, held: Mapping[str, Tensor]) -> Tensor:
        """Return the learner's own values of a parameter; `held` has the global ones."""
        if self.header.payload.kind == "values":
            return self.contribution.values[name]
        return held[name] - computed(self.moves[name])

    def measured(self, merges: int, sync_every: int) -> Measured:
        """Return the contribution's sizes for the guard.

        The outer gradient also spans the merges between its base and the global weights, which
        hold `merges`.
        """
        elements = sum(move.shape.numel() for move in self.moves.values())
        merges_between = abs(merges - self.header.base[1])
        values = self.contribution.values
        return Measured(
            self.learner,
            self.norm / math.sqrt(max(1, elements)),
            max(1, self.header.steps) / sync_every + merges_between,
            {name: size_of([values[name]]) for name in values if name not in self.moves},
            self.header.rate_factor,
        )


def size_of(tensors: Iterable[Tensor | Source]) -> float:
    """Return the root mean square of all elements of the tensors."""
    squares = 0.0
    elements = 0
    for tensor in tensors:
        squares += float(products([as_source(tensor)]))
        elements += tensor.shape.numel()
    return math.sqrt(squares / max(1, elements))


def screen(
    guard: Guard,
    job: Merge,
    candidates: Sequence[Candidate],
    held: Mapping[str, Tensor],
    sync_every: int,
    merges: int,
) -> dict[str, Finding]:
    """Return the guard's findings by learner, and add all other contributions to its history."""

    def global_size(buffer: str | None) -> float:
        names = list(candidates[0].moves) if buffer is None else [buffer]
        return size_of(held[name] for name in names if name in held)

    if job.reanchor and not job.is_trial:  # its trial has judged all fragments
        return {}
    measured = [candidate.measured(merges, sync_every) for candidate in candidates]
    found = {}
    if job.reanchor and not guard.knows(job.fragment):
        # In a rebuilt run the global weights are one learner's, perhaps the faulty one's.
        sizes = {
            candidate.learner: size_of(candidate.parameter(name, held) for name in candidate.moves)
            for candidate in candidates
        }
        lived_on = [
            candidate.learner for candidate in candidates if candidate.header.base[0] < job.epoch
        ]
        found = guard.judge_weights(sizes, lived_on)
        measured = [
            replace(update, size=0.0) if math.isfinite(update.size) else update
            for update in measured
        ]
    found |= guard.judge(job.fragment, measured, global_size, job.can_defer)
    sound = [update for update in measured if update.learner not in found]
    if sound and not job.reanchor:
        guard.remember(job.fragment, sound)
    return found
